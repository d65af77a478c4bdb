"""The tools of the tests: real servers and real processes.

=====================  ================================================================
``fixtures``           the pytest fixtures ``postgres``, ``broker``, ``stack`` …
``own_kinds``          the fixture for tests that declare kinds, and a check of all others
``services``           PostgreSQL and Valkey servers, to be paused, killed and restarted
``rabbitmq``           the same for RabbitMQ
``brokers``            the fixtures that run a test on Redis and on RabbitMQ
``spare_servers``      further Valkey servers
``durable``            Celery applications with ``make_durable()``, their tasks and workers
``jobs``               declares a function as an operation or as a task, and runs it
``staff``              people in the admin
``pgbouncer``          pgbouncer, to be paused, killed and restarted
``processes``          the platform's processes: APIs, workers, dispatchers, the sandbox
``forks``              starts them as forks of ``fork_server``, which is much quicker
``crash``              kills or pauses a process at a named point of its code
``proxy``              a TCP proxy that loses, delays or resets requests and answers
``usage``              memory, threads, descriptors, sessions, disk: sampled, and their growth
``shifted_clock``      a wrong clock for single processes
``accepting``          accepts operations without the API
``waiting``            waits until a condition is true
``time_limit``         interrupts the test's own code after some seconds
``scripts``            runs Python code in a process of its own
``commands``           runs a management command in the test's own process
``database_settings``  reads ``DATABASE_URL`` in a project without ``config``
``certificates``       self-signed TLS certificates
``admin_in_browser``   logs in to the admin in Chromium
``requirements``       writes the page that shows which test proves which requirement
``imported_tests``     the check of ``make lint`` that no module imports a test file or a conftest
``suites``             the markers that choose between the quick, slow and release suites
``plugin``, ``skips``  pytest plugins: settings of the test run, and accepted skips
=====================  ================================================================

These apps are installed by the setting ``EXTRA_APPS``:

=====================  ================================================================
``scripted``           kinds of operation that do what their payload says
``newer_version``      a kind that only a newer version of the code has
``without_guard``      takes one guard out of the platform
=====================  ================================================================
"""
