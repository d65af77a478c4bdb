"""Compares what Sekali reports with what its jobs have done, in a team's ordinary project.

The project has a stock ``celery worker``, and one Redis as broker, result backend and lease server.

``settings``, ``apps``  the project
``jobs``                its tasks
``calls``               the calls, chains and chords that use them
``journal``             the file to which each job appends its start and its end
``drill``               runs the project, and restarts its Redis or its worker
``runbook_operator``    a person who does what the runbook and the commands say
``comparison``          checks the history, the dead letters and the metrics against the journal
"""
