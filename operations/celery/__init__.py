"""Runs a project's Celery tasks as operations. It can be imported before Django is set up.

===============  ============================================================
``task``         the base class, which stores a call instead of publishing it
``calls``        what is stored for a call, and which calls stay with Celery
``left_out``     logs the calls that stay with Celery
``declaration``  the kinds of a task
``discovery``    finds the project's tasks
``differences``  what ``manage.py sekali_tasks`` says about a task
``running``      one attempt, through Celery's own tracer
``results``      an operation as an ``AsyncResult``
``revoking``     ``app.control.revoke()`` for operations
``blocking``     queries on behalf of async code
``codec``        values as the project's serializer writes them
===============  ============================================================
"""

from operations.celery.task import DurableTask

__all__ = ["DurableTask"]
