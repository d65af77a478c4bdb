"""Every change of an operation's state.

::

    accept ──▶ pending ──claim──▶ running ──settle──▶ done, failed or dead
                  ▲                  │
                  └──────────────────┘  settle (retry), defer, rescue, return_claims_of

    pending ──cancel, revoke──▶ cancelled       only if nothing has ever claimed it
    pending ──expire──▶ cancelled               not claimed by its deadline
    pending ──give_up──▶ dead                   if no process knows its kind
    running ──rescue──▶ dead                    after too many lost workers
    dead ──replay──▶ pending
    dead ──discard──▶ cancelled                 after a compensation, if effects must be undone

Nearly every function runs one SQL statement, which stands above it. The statement names the state
that it leaves and, for a worker, the epoch of the claim. If it changes no row, another process was
faster, and the caller must stop.

In the order of an operation's life: ``acceptance``, ``outbox``, ``claims``, then ``settlement``,
``deferral`` or ``rescue``, and perhaps ``cancellation`` or ``dead_letters``. ``next_up`` has the
rule for what starts next, with the statement of the claim. ``bookmarks`` keeps scans short while
vacuum is held back, and ``shared_sql`` has the parts that several statements use.

All times are the database's ``statement_timestamp()``: the clocks of two hosts differ, and
``now()`` stands still within a transaction.
"""

from typing import TYPE_CHECKING

from sekali import lazy

if not TYPE_CHECKING:
    __getattr__ = lazy.exports(__name__, "aliases")

# Deprecated aliases of what earlier releases exported. Import from the modules, and add none.
__all__ = [
    "Accepted",
    "Envelope",
    "OwnerOverWindow",
    "Rescued",
    "accept",
    "cancel",
    "claim",
    "claim_made",
    "close_letter",
    "defer",
    "defer_unknown_kind",
    "discard",
    "enqueue_due",
    "enqueue_lost",
    "exists",
    "expire_waiting",
    "fence",
    "find",
    "find_by_key",
    "finish_discard",
    "is_running",
    "mark_unsent",
    "owners_over_window",
    "park",
    "postpone",
    "refusal",
    "release",
    "renew",
    "replay",
    "replay_edited",
    "requeue",
    "rescue_claims_of",
    "rescue_expired",
    "restore",
    "revoke",
    "settle",
    "due_kinds",
    "run_now",
    "wake_sleepers",
    "expire_unknown_kinds",
]
