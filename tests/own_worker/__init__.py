"""A project that runs ``celery worker`` itself, with and without ``make_durable``.

``project``              its code, which each test copies
``shop``                 starts and watches it
``test_pools``           what callers and tasks see is the same on both sides, on each pool
``test_add_ons``         so is what Celery's add-ons do
``test_failures``        the failure lab: kills, a wiped broker, a database restart
``test_aged_worker``     one worker after many such faults
``test_deploying``       the manual's order of deploying and of removing
"""
