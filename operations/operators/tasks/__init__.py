"""What operators do with the calls of Celery tasks, in the admin and in commands.

Start with ``describing``, which shows a call in Celery's terms. ``finding`` searches for calls,
``by_hand`` makes one, ``terminating`` stops one, and ``backend_states`` reads the result backend.
"""
