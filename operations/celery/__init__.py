"""Runs a project's Celery tasks as operations. It can be imported before Django is set up.

This is the life of one call under :func:`make_durable`. Each package is named for where it runs.

1. In the ``caller``, ``delay()`` goes through all of Celery's own code. Where Celery would publish
   the message, it is stored as a row, in the caller's transaction. After the commit it goes to the
   project's queue, with a *ticket* that names the row.
2. The ``main`` process of the project's worker receives it. It drops a duplicate, stores a call
   that has no row, and lets Celery pass the message to the pool. It renews the claim for as long
   as the task runs.
3. The ``child`` claims the row, runs Celery's tracer, and stores how the task has ended. It waits
   out a short outage before the claim. If the child dies or the database is away after the task,
   the main process stores the ending instead.
4. The ``dispatcher`` publishes what the caller could not: a delayed call, a retry, a replay, or a
   call whose message or worker was lost. It also tells Celery of endings that no worker has seen,
   and of successes that a worker could not report.

``states.delivery`` names the states between these steps. Each role reaches the database in one way,
whose users say what happens in an outage: ``caller.database.write``, ``main.writes``, and
``calls.own_connection.query`` in the child. In the dispatcher, an outage ends the step.

All four share ``tasks``, which is about a task's definition, and ``calls``, which is about one call
of it. ``canvas`` adds chains, groups and chords, and ``beat`` records beat's entries. ``endpoint``
serves a ``SubmitView``, and ``operators`` serves the admin and the commands.

The kinds of such tasks have ``runs_on_celery_worker``. With :class:`DurableTask` alone, calls are
stored in the same way, and ``sekali_worker`` runs them. ``durable_task`` has what only they need.
"""

from operations.dispatch import duties
from sekali import celery_hooks

with celery_hooks.explaining(celery_hooks.CELERY_WORKER):
    from operations.celery import checks
    from operations.celery.application import make_durable
    from operations.celery.durable_task.base_class import DurableTask
    from operations.celery.tasks.options import task_options

checks.register()
duties.add("operations.celery.dispatcher.dispatching.step")
duties.add("operations.celery.dispatcher.successes.report_due", every=2)

__all__ = ["DurableTask", "make_durable", "task_options"]
