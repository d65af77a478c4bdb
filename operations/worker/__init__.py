"""Turns a Celery worker into ``sekali_worker``. ``sekali/celery.py`` names these modules.

==================  ==========================================================================
``startup``         queues, checks, and what is set before the pool forks
``consumer``        keeps a bad message or an outage from stopping the worker
``kind_tasks``      the Celery task for each operation, in the main process and in a child
``pulling``         runs an operation's due calls after each message
``batch_alarm``     wakes a worker when an incomplete batch has waited long enough
``task_events``     sends the events that Flower shows
``prefork``         the pool's children, and every override of Celery's pool
``child_watch``     rescues the call of a dead child, and limits how long a shutdown takes
``threads``         processes that make many attempts at a time, and their supervisor
``logging_setup``   keeps the project's logging through Celery's set-up and the forks
``remote_control``  what ``celery inspect`` and ``celery control`` may do
``flower``          every patch of Flower
==================  ==========================================================================
"""

from sekali import celery_hooks

# Check that Celery has the private names that this package uses. The check comes first, because
# some modules could not even be imported without them.
celery_hooks.require(celery_hooks.SEKALI_WORKER)
