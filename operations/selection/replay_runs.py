"""Replay runs: people start, pause, resume and cancel them. The dispatcher carries them out.

A run is one decision about all dead letters that match a filter, also if that is only one, or about
all operations that do (see ``bulk_runs``). It takes effect after ``SEKALI_UNDO_TIME`` seconds; a
cancel before that undoes it. Each call here is in the audit log.
"""

import hashlib
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import timedelta
from typing import Any

from django.db import IntegrityError, transaction
from django.db.models import F
from django.db.models.functions import Now

from operations.choices import LetterState, RunAction, RunState
from operations.controls import audit
from operations.controls.audit import Author
from operations.controls.users import find_user
from operations.kinds import Payload
from operations.models import ReplayRun, ReplayRunKey
from operations.models.run_state_field import stored_state
from operations.selection import run_items
from operations.selection.call_filter import MIXED, CallFilter
from operations.selection.letter_filter import LetterFilter
from sekali.conf import conf

#: Bounds of the rate, in dead letters a second.
MIN_RATE, MAX_RATE = 0.01, 1_000.0
LARGEST_CANARY = 10_000
#: How often a start is tried, when the equal run that prevents it ends at the same moment.
TRIES = 5


@dataclass(frozen=True)
class Pace:
    """How carefully a run proceeds.

    :param canary: the run waits for the end of this many operations before it replays more
    :param rate: dead letters decided in a second, at most
    :param failure_limit: the share of operations that may die again; above it the run pauses
    """

    canary: int = 10
    rate: float = 20.0
    failure_limit: float = 0.2

    def __post_init__(self) -> None:
        if not 0 <= self.canary <= LARGEST_CANARY:
            raise ValueError(f"The canary must be at least 0 and at most {LARGEST_CANARY}.")
        check_rate(self.rate)
        if not 0 <= self.failure_limit <= 1:
            raise ValueError("The failure limit must be a fraction between 0 and 1.")


class KeyReused(Exception):
    """The idempotency key belongs to a run with another decision.

    :param run: that run
    """

    def __init__(self, run: ReplayRun) -> None:
        super().__init__(run.pk)
        self.run = run


class WrongState(Exception):
    """The run cannot do this in its present state. The text tells the operator why."""


def start(
    action: RunAction,
    letters: LetterFilter,
    author: Author,
    reason: str,
    *,
    pace: Pace | None = None,
    force: bool = False,
    payload: Payload | None = None,
    idempotency_key: str = "",
) -> tuple[ReplayRun, bool]:
    """Start a run over the open dead letters that match now, or find the equal run that goes on.

    :param pace: by default ``Pace()``
    :param force: replay also what is outdated
    :param payload: for the filter of one dead letter: its new payload, from ``payload_edit``
    :param idempotency_key: the same key of the same author starts one run
    :returns: the run, and whether it is new
    :raises ValueError: a discard has no reason, or the filter asks for decided dead letters
    :raises KeyReused: the key belongs to another run
    """
    if letters.state != LetterState.OPEN:
        raise ValueError(
            "Only open dead letters can be replayed or discarded. Choose the state 'open'."
        )
    if action == RunAction.DISCARD and not reason.strip():
        raise ValueError("A discard needs a reason. It is recorded in the audit log.")
    decision: dict[str, Any] = {
        "action": action,
        "filter": letters.as_query(),
        "payload": payload,
        "force": force,
    }
    if letters.calls.state:  # it has come from a list or a command for calls in any state
        decision["selection"] = letters.calls.as_json()
        # In a filter of dead letters, "since" and "until" would be times of death.
        names = {"kind": "kind", "since": "accepted_since", "until": "accepted_until"}
        texts = letters.calls.as_query()
        decision["filter"] |= {names[name]: texts[name] for name in names if name in texts}
    newest = letters.up_to_now().newest or 0
    columns = {"last_letter": newest if letters.newest is None else min(letters.newest, newest)}

    def fill(run: ReplayRun) -> None:
        """The texts of ``filter`` cannot hold every filter of calls."""
        ids, mixed = letters.letters().values_list("pk", flat=True), letters.mixed()
        run_items.add(run, mixed, skipped=MIXED)
        run_items.add(run, set(ids) - mixed)

    if has_calls := letters.calls != CallFilter():
        letters.letters()  # reads the arguments before the transaction begins
    return start_once(
        decision,
        author,
        reason,
        pace,
        idempotency_key=idempotency_key,
        columns=columns,
        fill=fill if has_calls else None,
        limit=letters.at_most,
    )


def start_once(
    decision: dict[str, Any],
    author: Author,
    reason: str,
    pace: Pace | None,
    *,
    idempotency_key: str = "",
    columns: dict[str, Any],
    fill: Callable[[ReplayRun], None] | None = None,
    at_once: bool = False,
    limit: int | None = None,
    counted: list[int] | None = None,
) -> tuple[ReplayRun, bool]:
    """Store a run unless an equal one goes on. Return the run, and whether it is new.

    :param decision: the columns in which equal runs agree
    :param columns: further ones
    :param fill: adds all items of a new run. Without it, the dispatcher collects them
    :param at_once: leave no time to undo it
    :param limit: the most items that it has. A run with another limit, or none, is not equal
    :param counted: the ``seq`` of each item. Without a limit, a run with other items is not equal
    """
    delay = timedelta(seconds=0 if at_once else conf.SEKALI_UNDO_TIME)
    own = asdict(pace or Pace()) | {"starts_at": Now() + delay} | columns
    bound = limit or counted
    digest = digest_of(decision | {"limit": bound} if bound else decision)
    for _ in range(TRIES):
        try:
            with transaction.atomic():
                if known := find_by_key(author, idempotency_key, digest=digest):
                    return known, False
                run = _equal_run(digest)
                is_new = run is None
                if run is None:
                    run = _insert(decision, digest, author, reason, own)
                    logged = decision if run.is_bulk else _logged(decision)
                    more = {"limit": limit} if limit else {}
                    _record(run, author, "run.start", reason, logged | more)
                    if fill:
                        fill(run)
                        run.collected = True
                        run.save()
                if idempotency_key and author.user is not None:
                    ReplayRunKey.objects.create(author_id=author.user, key=idempotency_key, run=run)
                return run, is_new
        except IntegrityError:
            continue  # Somebody started the equal run, or used the key, at the same moment.
    raise WrongState("An identical run was starting or ending at the same time. Try again.")


def digest_of(decision: dict[str, Any]) -> str:
    """The same text for two equal runs."""
    return hashlib.sha256(json.dumps(decision, sort_keys=True).encode()).hexdigest()


def find_by_key(author: Author, key: str, *, digest: str = "") -> ReplayRun | None:
    """Find the run that an author has started with this idempotency key.

    :param digest: the decision that the key must stand for; empty: any
    :raises KeyReused: it stands for another one
    """
    known = ReplayRunKey.objects.filter(author_id=author.user, key=key).select_related("run")
    found = known.first() if key else None
    if found is None:
        return None
    if digest and found.run.digest != digest:
        raise KeyReused(found.run)
    return found.run


def _equal_run(digest: str) -> ReplayRun | None:
    active = (RunState.RUNNING, RunState.PAUSED)
    return ReplayRun.objects.filter(digest=digest, state__in=active).first()


def _insert(
    decision: dict[str, Any], digest: str, author: Author, reason: str, columns: dict[str, Any]
) -> ReplayRun:
    run = ReplayRun(
        **decision | columns,
        digest=digest,
        author_id=author.user,
        author_name=author.name[:200],
        reason=reason.strip(),
        state=RunState.RUNNING,
        tokens=1,
    )
    run.save(force_insert=True)
    run.refresh_from_db()
    return run


def _logged(decision: dict[str, Any]) -> dict[str, Any]:
    """The decision without personal data: more people read the audit log, and nobody can erase it.

    It has the names of the payload's members, and the id of the owner.
    """
    letters = dict(decision["filter"])
    if username := letters.get("owner"):
        owner = find_user(username)
        letters["owner"] = f"user:{owner.pk}" if owner else "unknown"
    return decision | {"payload": sorted(decision["payload"] or []), "filter": letters}


def pause(run: int, author: Author, reason: str = "") -> ReplayRun:
    """Decide about no more dead letters. Operations that are replayed already go on.

    :raises ReplayRun.DoesNotExist: there is no such run
    :raises WrongState: it has ended
    """
    return _change(
        run, author, "run.pause", reason, state=RunState.PAUSED, pause_reason=f"By {author.name}."
    )


def resume(run: int, author: Author, reason: str = "", *, rate: float | None = None) -> ReplayRun:
    """Go on, and look at the failures from now on only.

    :param rate: dead letters a second; None: as before
    :raises ReplayRun.DoesNotExist: there is no such run
    :raises WrongState: it has ended
    :raises ValueError: the rate is out of bounds
    """
    check_rate(rate)
    return _change(
        run,
        author,
        "run.resume",
        reason,
        state=RunState.RUNNING,
        pause_reason="",
        succeeded_before=F("succeeded"),
        failed_before=F("failed"),
        **({} if rate is None else {"rate": rate}),
    )


def change_rate(run: int, author: Author, rate: float, reason: str = "") -> ReplayRun:
    """Make a run slower or quicker.

    :param rate: dead letters a second
    :raises ReplayRun.DoesNotExist: there is no such run
    :raises WrongState: it has ended
    :raises ValueError: the rate is out of bounds
    """
    check_rate(rate)
    return _change(run, author, "run.rate", reason, rate=rate)


def cancel(run: int, author: Author, reason: str = "") -> ReplayRun:
    """End a run. What it has not decided stays open. Before its start this undoes the decision.

    :raises ReplayRun.DoesNotExist: there is no such run
    :raises WrongState: it has ended
    """
    return _change(run, author, "run.cancel", reason, state=RunState.CANCELLED, finished_at=Now())


def check_rate(rate: float | None) -> None:
    """
    :raises ValueError: the rate is out of bounds
    """
    if rate is not None and not MIN_RATE <= rate <= MAX_RATE:
        raise ValueError(
            f"The rate must be at least {MIN_RATE:g} and at most {MAX_RATE:g} a second."
        )


def _change(id: int, author: Author, action: str, reason: str, **values: Any) -> ReplayRun:
    with transaction.atomic():
        run = ReplayRun.objects.select_for_update().get(pk=id)
        if run.state not in (RunState.RUNNING, RunState.PAUSED):
            raise WrongState(f"Run {id} is {run.state}, and can no longer be changed.")
        before = {"state": run.state, "rate": run.rate}
        if "state" in values:
            values["state"] = stored_state(run.action, values["state"])
        ReplayRun.objects.filter(pk=id).update(**values)
        run.refresh_from_db()
        _record(run, author, action, reason, {"state": run.state, "rate": run.rate}, before)
    return run


def _record(
    run: ReplayRun,
    author: Author,
    action: str,
    reason: str,
    after: dict[str, Any],
    before: dict[str, Any] | None = None,
) -> None:
    reason = reason.strip() or "None was given."
    audit.record(author, action, f"run:{run.pk}", reason=reason, before=before, after=after)
