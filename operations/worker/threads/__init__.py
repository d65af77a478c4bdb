"""``sekali_worker --threads``: processes that each make many attempts at a time.

==============  ====================================================================
``supervisor``  forks the processes, replaces them, and recovers their calls
``process``     one of those processes: a Celery worker on Celery's thread pool
``attempts``    an attempt that shares its process, and one that must run alone
``watchdog``    time limits, the memory limit and signs of life
``channel``     what a process tells its supervisor
==============  ====================================================================

``connection_pool``, ``borrower`` and ``pooled_session`` let the threads share database connections.
``programs`` tracks an attempt's subprocesses, so that a time limit ends them too.
"""
