"""The names that earlier releases exported from ``operations.states``, loaded on first use."""

# ruff: noqa: F401
from operations.states.acceptance import Accepted, accept, find_by_key, refusal
from operations.states.cancellation import cancel, revoke
from operations.states.claims import claim, claim_made, fence, is_running, restore
from operations.states.dead_letters import (
    close_letter,
    discard,
    finish_discard,
    replay,
    replay_edited,
)
from operations.states.deferral import defer
from operations.states.deprecated import (
    OwnerOverWindow,
    due_kinds,
    enqueue_lost,
    expire_waiting,
    mark_unsent,
    owners_over_window,
    park,
    postpone,
)
from operations.states.heartbeats import renew
from operations.states.messages import Envelope
from operations.states.outbox import enqueue_due, requeue, run_now, wake_sleepers
from operations.states.reading import exists, find
from operations.states.rescue import Rescued, rescue_claims_of, rescue_expired
from operations.states.rescue import return_claims_of as release
from operations.states.settlement import settle
from operations.states.unknown_kinds import expire as expire_unknown_kinds
from operations.states.unknown_kinds import postpone as defer_unknown_kind
