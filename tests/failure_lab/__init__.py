"""The failure lab: clients, faults of all sorts at the same time, and a checker.

``clients``        flaky clients, each with its own log of what it sent and what it was told
``lease_holders``  other code that uses leases
``mixed``          limits, long handlers, debounce, expiry and stored schedules, with their checks
``load``           all that uses the platform during a run
``faults``         what happens to processes and servers
``disturbances``   what goes wrong at the same time: network, gateway, messages, decisions
``bad_jobs``       for workers with threads: jobs that hang, crash or take all connections
``checker``        the invariants, checked against the clients' logs, the store and the ledger
``report``         the result as JSON and as one page with a timeline
``run``            a run: load and faults for some seconds, then healing, draining and checking

``make chaos SECONDS=600 SEED=7`` runs it for ten minutes and repeats the faults of seed 7.
``make soak`` runs it until 100,000 operations have ended, to see whether anything grows; with
``THREADS=8`` on threads. The invariants take their names from Jepsen's checkers: total-queue
(accepted = ended), and the order of lists, as in Elle.
"""
