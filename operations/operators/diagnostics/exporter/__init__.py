"""The exporter of metrics: one process, which Prometheus scrapes. Start with ``collector``.

=======================  =============================================================
``server``               answers ``/metrics``
``collector``            reads all sources at each scrape
``shared_count``         counts the backlog for scrapes and checks, a large one in a thread
``operation_metrics``    from PostgreSQL: calls, attempts, dead letters
``queue_metrics``        from the broker
``dependency_metrics``   circuit breakers and retry budgets, from the server of the leases
``lease_metrics``        held leases, and the counters of ``locks.leases``
``cache_metrics``        the counters of ``locks.cache``, and pending invalidations
``process_metrics``      what processes have counted, and which workers run
``problem_metrics``      what ``doctor`` finds, from a thread that runs its checks
``sample``               what a source yields
=======================  =============================================================

The names of all metrics are in ``operations.observability.metrics``.
"""
