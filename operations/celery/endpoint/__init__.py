"""What a ``SubmitView`` needs to accept requests for a Celery task.

``parameters`` turns a client's input into the task's keyword arguments, and ``submitting`` makes
the call. Neither knows HTTP.
"""
