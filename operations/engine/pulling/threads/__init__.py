"""Runs operations on Celery's pool of threads, which has no time limits and no parent process.

============  ======================================================================
``pool``      prepares a thread for a turn, and stops a worker whose threads are stuck
``attempts``  an attempt among others, and one that must run alone
``overtime``  lets a turn go on while nothing else waits
``watchdog``  enforces the time limits
============  ======================================================================

``connection_pool``, ``borrower`` and ``pooled_session`` let the threads share database connections.
``programs`` tracks an attempt's subprocesses, so that a time limit ends them too.
"""
