"""What only the deprecated ``DurableTask`` needs. A reader of ``make_durable()`` can skip it.

The calls of such a task are stored by ``caller`` and run by ``child`` like any other, but on
``sekali_worker``.

- ``base_class`` has the class, which leads a call into ``caller.call_path``.
- ``not_stored`` says which calls stay with Celery, and notices those that bypass the class.
- ``attempt`` runs the task on ``sekali_worker``. There, handlers such as ``on_success()`` share an
  atomic task's transaction.

``tasks`` decides which of the two workers runs a task, and describes what differs between them.
"""
