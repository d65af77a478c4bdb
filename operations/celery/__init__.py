"""Runs a project's Celery tasks as operations. It can be imported before Django is set up.

With :func:`make_durable` the project's own workers run them, and their kinds are *relayed*. With
:class:`DurableTask` alone, ``sekali_worker`` does. Both ways share storing and running.

==================  ==================================================================
``application``     ``make_durable()``
``task``            the base class
``selection``       which tasks are durable, and whose workers run them
``discovery``       finds the project's tasks
``declaration``     the kinds of a task
``left_out``        the calls that stay with Celery
``sending``         takes the finished message from Celery
``routes``          which queue it goes to
``message``         the message and its payload; ``codec`` has the values
``storing``         stores it as an operation, or as a retry
``publishing``      publishes it to the project's broker
``dispatching``     publishes what has waited, and what was lost
``consuming``       the main process of the project's worker
``claiming``        its claims; ``own_connection`` has their connections
``tracing``         one attempt, through Celery's own tracer
``running``         what that attempt has seen, and how it ends
``endings``         tells Celery of the endings that no tracer saw
``results``         an operation as an ``AsyncResult``
``revoking``        ``app.control.revoke()`` for operations
``hiding``          what a viewer sees of the arguments
``differences``     what ``manage.py sekali_tasks`` says about a task
``blocking``        queries on behalf of async code
==================  ==================================================================
"""

from operations.celery import checks
from operations.celery.application import make_durable
from operations.celery.task import DurableTask

checks.register()

__all__ = ["DurableTask", "make_durable"]
