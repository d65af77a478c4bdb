"""Makes a bulk action wait for a paused task or operation, or for a dependency that is down.

Both conditions are temporary. The bulk action (``ReplayRun``) therefore pauses itself instead of
skipping calls, and later resumes by itself.
"""

from collections.abc import Iterable, Iterator
from datetime import timedelta
from functools import cache

from django.db.models import Q
from django.db.models.functions import Now

from operations.definitions import UnknownKind, registry
from operations.dependencies import registered
from operations.formats.choices import RunState
from operations.models import ReplayRun
from operations.operators.bulk_actions import stored
from operations.operators.bulk_actions.pause_causes import (
    DEPENDENCY,
    IS_TEMPORARY,
    KIND,
    Cause,
    cause,
)
from operations.store.controls import kind_controls

#: Selects the paused bulk actions that resume by themselves. Dispatchers keep checking those, which
#: updates ``advanced_at``. One that nobody has checked for a day counts as abandoned.
GOES_ON_BY_ITSELF = Q(
    IS_TEMPORARY,
    state=RunState.PAUSED,
    advanced_at__gt=Now() - timedelta(days=1),
)


def reasons(kinds: Iterable[str]) -> Iterator[Cause]:
    """Yield a reason for each of these tasks and operations whose calls cannot run now."""
    paused = _paused_kinds()

    @cache
    def reason(kind: str) -> Cause | None:
        return cause(KIND, kind) if kind in paused else _open_breaker(kind)

    return filter(None, map(reason, kinds))


def goes_on_by_itself(run: ReplayRun) -> bool:
    """Return whether this bulk action is paused and will resume by itself."""
    waiting = ReplayRun.objects.filter(GOES_ON_BY_ITSELF, pk=run.pk)
    return run.state == RunState.PAUSED and waiting.exists()


def end_wait(run: ReplayRun) -> None:
    """Resume a bulk action if the pause or outage that it waits for is over, without saving it."""
    kind, dependency = stored.awaited_kind(run), stored.awaited_dependency(run)
    if (kind and kind not in _paused_kinds()) or (dependency and _allows_calls(dependency)):
        run.state, run.pause_reason = RunState.RUNNING, ""


def _allows_calls(dependency: str) -> bool:
    """Return whether this process knows the dependency, and its breaker is no longer open.

    Half-open is enough. The breaker closes only after a call, and the bulk action may be the only
    source of calls.
    """
    return any(one.breaker_state().state != "open" for one in registered([dependency]))


def _paused_kinds() -> set[str]:
    return {kind for kind, control in kind_controls.held_kinds().items() if control.paused}


def _open_breaker(kind: str) -> Cause | None:
    try:
        dependencies = registered(registry.get(kind).dependencies)
    except UnknownKind:
        return None
    down = (one.name for one in dependencies if one.breaker_state().state == "open")
    return next((cause(DEPENDENCY, name) for name in down), None)
