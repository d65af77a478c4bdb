"""What makes a Celery worker Sekali's. ``sekali/celery.py`` names these modules.

==================  ================================================================
``startup``         queues, checks, and what is set before the pool forks
``consumer``        no message and no outage stops the worker
``kind_tasks``      the Celery task of each kind, in the main process and in a child
``prefork``         the pool's children; every hook into Celery's pool
``child_watch``     rescues the operation of a dead child; bounds the shutdown
``threads``         processes that make many attempts at a time, and their supervisor
``logging_setup``   the project's logging survives Celery's set-up and the forks
``remote_control``  what ``celery inspect`` and ``celery control`` may do
``flower``          every hook into Flower
==================  ================================================================
"""

from sekali import celery_hooks

# Before any of these modules, which could not even be imported without some of the hooks.
celery_hooks.require(celery_hooks.SEKALI_WORKER)
