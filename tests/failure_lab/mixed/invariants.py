"""The invariants of the mixed work, in the form that ``checker`` describes.

All times are those of the database, and each is only compared with a lower bound. So a slow machine
breaks none of them.
"""

from collections import Counter, defaultdict
from datetime import datetime, timedelta

from operations.models import Attempt
from tests.failure_lab.mixed import kinds


def _of_kind(run, kind):
    return [one for one in run.operations.values() if one.kind == kind]


def _starts(run):
    return [move for move in run.records.moves if move["started_at"]]


def _company(run, *names):
    """Each start of these kinds, with the kinds of all that then ran with its key, itself too."""
    running = defaultdict(dict)
    for move in run.records.moves:
        if move["kind"] in names:
            together = running[move["key"]]
            together.pop(move["id"], None)
            if move["started_at"]:
                together[move["id"]] = move["kind"]
                yield move, list(together.values())


def _calls(run, kind):
    """Each operation of the kind that is done, with the calls that it stands for."""
    calls = defaultdict(list)
    for call in run.records.calls:
        calls[call["operation"]].append(call)
    return [(one, calls[one.id]) for one in _of_kind(run, kind) if one.state == "done"]


def an_exclusive_kind_runs_alone(run):
    """Also on a resource that another kind shares."""
    for move, together in _company(run, kinds.ALONE, kinds.SHARED):
        if len(together) > 1 and kinds.ALONE in together:
            yield f"{move['key']} had {together} at {move['started_at']}"


def concurrency_is_not_exceeded(run):
    """Neither the one that a kind declares for a resource, nor an operator's limit."""
    limits = {kinds.SHARED: kinds.CONCURRENCY, kinds.LIMITED: kinds.LIMITS["max_running"]}
    for kind, most in limits.items():
        for move, together in _company(run, kind):
            if len(together) > most:
                yield f"{len(together)} of {kind} ran at {move['started_at']}"


def rates_are_not_exceeded(run):
    """In no period: for a kind, for a key, and under an operator's limit. Retries count."""
    starts = defaultdict(list)
    for move in _starts(run):
        if move["kind"] in kinds.RATES:
            starts[move["kind"], move["key"]].append(move["started_at"])
    for (kind, key), times in starts.items():
        most, seconds = kinds.RATES[kind]
        times.sort()
        for first, last in zip(times, times[most:], strict=False):
            if last - first < timedelta(seconds=seconds):
                yield f"{kind} started {most + 1} times for {key!r} from {first} to {last}"


def a_handler_sees_every_call_that_it_stands_for(run):
    """It starts only after each transaction that has merged into it."""
    for one, calls in _calls(run, kinds.UNIQUE) + _calls(run, kinds.DEBOUNCED):
        if one.result["seen"] != (made := [call["number"] for call in calls]):
            yield f"{one.kind} {one.id} saw the calls {one.result['seen']} of {made}"


def a_signal_commits_with_its_sender(run):
    """A receiver gets the signal of the attempt that is done, and not of one that was lost."""
    done = Attempt.objects.filter(kind=kinds.LONG, outcome="done")
    for sender, epoch in done.values_list("operation_id", "epoch"):
        receiver = run.operations[run.operations[str(sender)].payload["receiver"]]
        if receiver.result != epoch:
            yield f"{receiver.id} got {receiver.result}, and the attempt {epoch} has committed"


def the_last_call_wins_after_a_quiet_time(run):
    """A debounced operation has the last arguments, and is due neither sooner nor too late."""
    for one, calls in _calls(run, kinds.DEBOUNCED):
        last, latest = calls[-1], one.created_at + kinds.MAX_DELAY
        if one.result["number"] != last["number"]:
            yield f"{one.id} ran the call {one.result['number']}, and not {last['number']}"
        if one.started_at < min(last["at"] + kinds.DEBOUNCE, latest):
            yield f"{one.id} started {one.started_at - last['at']} after its last call"
        if one.run_after > latest:
            yield f"{one.id} was put off for {one.run_after - one.created_at}"


def only_what_is_late_expires(run):
    """Nothing first starts after its deadline. Nothing expires before it, or after an attempt."""
    first = {move["id"]: move["started_at"] for move in reversed(_starts(run))}
    attempted = set(Attempt.objects.values_list("operation_id", flat=True))
    for one in run.operations.values():
        if one.expires_at and one.id in first and first[one.id] >= one.expires_at:
            yield f"{one.id} started {first[one.id] - one.expires_at} after its deadline"
        if one.kind.startswith("mixed.") and one.state == "cancelled":  # nobody cancels these
            is_late = one.expires_at and one.expires_at <= one.finished_at
            if not is_late or one.id in attempted or one.error["category"] != "expired":
                yield f"{one.id} was cancelled at {one.finished_at}: {one.error}"


def an_edit_loses_and_repeats_no_tick(run):
    """Each due tick of a stored schedule is one operation, with the arguments that it had then."""
    ran = Counter()
    for one in _of_kind(run, kinds.SCHEDULED):
        if one.state == "done":
            name, tick, revision = one.result
            ran[name, (at := datetime.fromisoformat(tick)), revision] += 1
            if one.created_at < at:
                yield f"the tick of {name} at {at} fired at {one.created_at}"
    due = {(tick["name"], tick["at"]): tick["revision"] for tick in run.records.ticks}
    expected = {(*tick, revision) for tick, revision in due.items()}
    for name, at, revision in sorted(expected | ran.keys()):
        if (found := ran[name, at, revision]) != ((name, at, revision) in expected):
            yield f"{found} operations for the tick of {name} at {at} with revision {revision}"


def an_item_of_a_batch_has_its_own_ending(run):
    """It has its own result, and neither fails nor dies in the company of others."""
    for one in _of_kind(run, kinds.BATCHED):
        label = one.payload["label"]
        expected = ("failed", None) if label.startswith("refused") else ("done", label)
        if label != kinds.CULPRIT and (one.state, one.result) != expected:
            yield f"{label} is {one.state} with the result {one.result}"
    in_company = Attempt.objects.filter(kind=kinds.BATCHED, details__has_key="batch")
    for attempt in in_company.exclude(outcome="done"):
        yield f"{attempt.operation_id} was {attempt.outcome} in a batch"


def nothing_waits_beside_an_idle_worker(run):
    """After the faults, what can start does, also beside long transactions and steady callers."""
    yield from run.waited


INVARIANTS = [
    an_exclusive_kind_runs_alone,
    concurrency_is_not_exceeded,
    rates_are_not_exceeded,
    a_handler_sees_every_call_that_it_stands_for,
    a_signal_commits_with_its_sender,
    the_last_call_wins_after_a_quiet_time,
    only_what_is_late_expires,
    an_edit_loses_and_repeats_no_tick,
    an_item_of_a_batch_has_its_own_ending,
    nothing_waits_beside_an_idle_worker,
]
