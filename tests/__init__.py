"""Sekali's tests. ``CONTRIBUTING.md`` says how to run them, and how to write one.

Most tests lie in the package that is named for the code which they test:

- ``operations``, ``locks`` and ``sekali`` test the wheel. The tests of Celery tasks are in
  ``operations/celery_tasks``, and those of ``@idempotent`` in ``operations/idempotent``.
- ``config``, ``purchases`` and ``inventory`` test the example project, and ``sandbox`` tests its
  stand-in for the payment gateway and the supplier.
- ``deploy`` tests ``make up`` and the files for deployments, and ``docs`` runs the manual's code.

The other packages each ask one question about the whole:

================  ==========================================================================
``contract``      Does each feature work both for an operation and for a Celery task?
``own_worker``    Does a project work whose tasks run on its own ``celery worker``?
``host``          Does the wheel fit into an existing project, with each supported version?
``upgrade``       Do the programs, data and processes of earlier releases keep working?
``differential``  Does a project behave as on plain Celery, also on a bad day?
``celery_suite``  Do Celery's own integration tests pass with ``make_durable()``?
``model``         Do the rules of calls and chords hold in any order of events?
``failure_lab``   Do the guarantees hold under many faults at once?
``failover``      Does work go on when a standby or another node takes over?
``incidents``     Can an operator handle a bad day with only the admin?
``costs``         How many statements and round trips do the busiest paths need?
``bench``         How fast is Sekali beside other tools?
================  ==========================================================================

``lab`` has the tools of all tests: fixtures, real servers and real processes.
"""
