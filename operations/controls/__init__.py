"""What limits the work of one kind of operation.

==============================  ======================================================
``controls.kind_controls``      operators refuse, pause or limit a kind
``controls.load_shedding``      refuses new operations of a kind while too many wait
``controls.quotas``             limits how many operations one owner has
``controls.backlog``            tells work that lacks a worker from work that is held
``controls.kind_status``        shows controls and backlog of every kind
``controls.waiting``            tells what a pending operation waits for
``controls.kind_history``       stores what every kind did in the last minutes
``controls.audit``              records who decided what, and why
``controls.users``              finds the user that an operator names
==============================  ======================================================

Two limits live elsewhere: ``dispatch.dependency_pacing`` sends few operations to a dependency
that recovers, and ``http.rate_limits`` limits the requests of each owner.
"""
