"""Reads the figures that pages, commands, ``doctor`` and the metrics show. It changes nothing.

========================  ==============================================================
``figures.kind_status``   the control and the backlog of each task and operation
``figures.kind_history``  what each of them did in the last minutes and hours
``figures.queues``        what waits in each queue, and who consumes it
``figures.hanging``       attempts that run for far longer than usual
``figures.history``       everything that is stored about one call
``figures.request_log``   the users and calls of requests
``figures.waiting``       what a pending call waits for
``figures.blockers``      the sessions whose locks keep calls waiting
========================  ==============================================================
"""
