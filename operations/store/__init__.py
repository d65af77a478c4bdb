"""The SQL for every change of a call's state.

::

    accept ──▶ pending ──claim──▶ running ──settle──▶ done, failed or dead
                  ▲                  │
                  └──────────────────┘  settle (retry), defer, rescue, return_claims_of

    pending ──cancel, revoke──▶ cancelled       only if nothing has ever claimed it
    pending ──expire──▶ cancelled               not claimed by its deadline
    pending ──give_up──▶ dead                   if no process knows its operation
    running ──rescue──▶ dead                    after too many lost workers
    dead ──replay──▶ pending
    dead ──discard──▶ cancelled                 after a compensation, if effects must be undone

Nearly every function runs one SQL statement, which stands above it. The statement names the state
that it leaves and, for a worker, the epoch of the claim. If it changes no row, another process was
faster, and the caller must stop.

The packages follow the life of a call: ``accepting``, ``waiting``, ``claiming``, ``running``,
``ending`` and ``ended``. Start with the stage that you need. These serve every stage:

- ``database`` runs the statements.
- ``controls`` has the pauses and quotas, and their audit trail.
- ``housekeeping`` deletes old rows.
- ``shared_sql`` has the parts that several statements use.
- ``bookmarks`` keeps scans short while vacuum is held back.
- ``cutoff`` lets a search skip the old entries of its index.
- ``neutralizing`` ends all work in a copy of the database.
- ``simulation`` stands in for the dispatcher and the clock in users' tests.

All times are the database's ``statement_timestamp()``: the clocks of two hosts differ, and
``now()`` stands still within a transaction.
"""
