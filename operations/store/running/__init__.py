"""What is stored while a call runs. Start with ``heartbeats``.

- ``heartbeats`` keeps the claims of a living worker.
- ``steps`` stores checkpoints, signals and progress, and suspends a call.
- ``stored_errors`` stores a step's exception for a later attempt.
- ``task_payloads`` keeps a Celery call's arguments across retries, and erases them.
"""
