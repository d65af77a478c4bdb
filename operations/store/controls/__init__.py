"""Limits on tasks and operations, and the record of who has set them.

- ``kind_controls`` lets operators switch off, pause or limit a task or operation. Start there.
- ``pauses`` pauses those or queues, ``pause_set`` adds up all pauses, and ``pause_backlog`` finds
  the calls that have piled up during a pause.
- ``load_shedding`` rejects new calls while too many wait, and ``quotas`` limits an owner.
- ``backlog`` tells work that lacks a worker from work that is held, and ``backlog_routes`` finds
  the queues of that work without a count.
- ``workers`` lists who is working, and ``worker_tasks`` the Celery tasks that they know.
- ``kind_names`` reads the names that operators type, and ``operation_conditions`` selects calls.
- ``interrupted_calls`` finds the calls that are done after an attempt that never finished.
- ``audit`` records who decided what and why.
"""
