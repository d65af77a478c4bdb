"""Limits on tasks and operations, and what operators need to find calls and act on them.

1. Work is limited:

   - ``kind_controls`` lets operators switch off, pause or limit a task or operation. Start there.
   - ``pauses`` pauses those or queues, ``pause_set`` adds up all pauses, and ``pause_backlog``
     finds the calls that have piled up during a pause.
   - ``load_shedding`` rejects new calls while too many wait, and ``quotas`` limits an owner.

2. Operators see what is there:

   - ``workers`` lists who is working, and ``worker_tasks`` the Celery tasks that they know.
   - ``backlog`` tells work that lacks a worker from work that is held.
   - ``interrupted_calls`` finds the calls that are done after an attempt that never finished.
   - ``needed_servers`` says which servers the project needs.

3. Operators search:

   - ``operation_conditions`` has the query conditions of lists and bulk actions.
   - ``request_audit`` finds the audit entries about requests to ``@idempotent`` views.
   - ``kind_names``, ``users`` and ``interval_field`` read what operators type.
   - The searches themselves are in the package ``operations.search``.

4. Operators decide:

   - ``breakers`` closes a circuit breaker.
   - ``unknown_outcomes`` frees or checks a request that did not succeed.
   - ``audit`` records who decided what and why, and ``forced_releases`` adds released leases to it.

Two limits live elsewhere: ``dispatch.dependency_pacing`` sends few calls to a dependency
that recovers, and ``http.rate_limits`` limits the requests of each owner.
"""
