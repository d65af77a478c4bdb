"""What limits the work of one kind of operation.

==============================  ======================================================
``controls.kind_controls``      operators refuse, pause or limit a kind
``controls.pauses``             pauses of kinds and queues, each with its own end
``controls.load_shedding``      refuses new operations of a kind while too many wait
``controls.quotas``             limits how many operations one owner has
``controls.backlog``            tells work that lacks a worker from work that is held
``controls.request_search``     finds the requests to ``@idempotent`` views
``controls.unknown_outcomes``   operators free or check a request that did not succeed
``controls.audit``              records who decided what, and why
``controls.users``              finds the user that an operator names
==============================  ======================================================

Two limits live elsewhere: ``dispatch.dependency_pacing`` sends few operations to a dependency
that recovers, and ``http.rate_limits`` limits the requests of each owner.
"""
