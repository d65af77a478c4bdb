"""What only the deprecated ``DurableTask`` needs. A reader of ``make_durable()`` can skip it.

Its calls are stored by ``caller`` and traced by ``child`` like any other, but on ``sekali_worker``.

- ``base_class`` has the class, which leads a call into ``caller.call_path``.
- ``not_stored`` says which of its calls stay with Celery, and notices those that bypass the class.
- ``attempt`` is the handler on ``sekali_worker``. An atomic task's hooks share its transaction.

``tasks`` decides which of the two workers runs a task, and describes what differs between them.
"""
