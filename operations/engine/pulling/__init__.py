"""Runs operations on a Celery worker.

An operation's message is only a *wake-up*. The process or thread that gets one *pulls* the
operation's next calls from PostgreSQL for a short time, which is called its *turn*.

===================  ==========================================================================
``startup``          registers the operations in a worker, and chooses the queues that it reads
``wake_up``          in the main process: receives a wake-up, and notices a lost child
``lost_claims``      ends the claims of a child or thread that was stopped
``task``             in the pool: makes a turn, and sends Celery's signals for each attempt
``slot``             in the pool: the connection and the signal handlers during a turn
``turn``             claims calls and makes their attempts
``batch_alarm``      wakes a worker when an incomplete batch has waited long enough
``task_events``      sends the events that Flower shows
``processes``        kills the programs that a handler has started
``threads``          time limits and shared connections on a pool of threads
``dedicated``        the worker that ``manage.py sekali_worker`` starts
``log_listeners``    keeps the project's ``QueueListener`` running in that worker's children
===================  ==========================================================================
"""

#: For how many seconds one message lets a process or thread go on claiming further calls.
TURN = 0.25
