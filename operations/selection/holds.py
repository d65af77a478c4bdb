"""What a run has to wait for: a kind that is paused, or a dependency that is down.

Both will be over, so the run pauses itself and keeps its items. After the pause of a kind it goes
on by itself. After an outage, an operator decides when the dependency can take the load.
"""

from collections.abc import Iterable, Iterator
from datetime import timedelta
from functools import cache

from django.db.models import Q
from django.db.models.functions import Now

from operations.choices import RunState
from operations.controls import kind_controls
from operations.dependencies import registered
from operations.kinds import UnknownKind, registry
from operations.models import ReplayRun
from operations.selection import stored

#: The runs that go on when the pause of a kind ends. Dispatchers keep making their steps. Earlier
#: releases did not, and a run that one of them has left long ago must not start with an upgrade.
WAITS_FOR_KIND = Q(
    state=RunState.PAUSED,
    pause_reason__regex=stored.AWAITED_KIND,
    advanced_at__gt=Now() - timedelta(days=1),
)


def reasons(kinds: Iterable[str]) -> Iterator[str]:
    """Yield a sentence for each of these kinds whose operations cannot run now."""
    paused = _paused_kinds()

    @cache
    def reason(kind: str) -> str:
        return stored.KIND_IS_PAUSED.format(kind) if kind in paused else _open_breaker(kind)

    return filter(None, map(reason, kinds))


def waits_for_kind(run: ReplayRun) -> bool:
    """Whether this run is paused, and goes on by itself."""
    waiting = ReplayRun.objects.filter(WAITS_FOR_KIND, pk=run.pk)
    return run.state == RunState.PAUSED and waiting.exists()


def end_wait(run: ReplayRun) -> None:
    """Let a run go on if the kind for which it waits is no longer paused. The caller saves it."""
    kind = stored.awaited_kind(run)
    if kind and kind not in _paused_kinds():
        run.state, run.pause_reason = RunState.RUNNING, ""


def _paused_kinds() -> set[str]:
    return {kind for kind, control in kind_controls.held_kinds().items() if control.paused}


def _open_breaker(kind: str) -> str:
    try:
        dependencies = registered(registry.get(kind).dependencies)
    except UnknownKind:
        return ""
    down = (one.name for one in dependencies if one.breaker_state().state == "open")
    return next((f"The circuit breaker of {name} is open." for name in down), "")
