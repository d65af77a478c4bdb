"""The ``on_commit`` hooks that publish calls.

Each call has a hook of its own, because a savepoint may take it back and a test may count it. If no
other hook stands between them, the first one publishes the calls of all, to save round trips.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from operations.celery.caller import after_commit, rollbacks
from operations.celery.caller.call import OutgoingCall


class PublishingHook:
    """A hook that usually has nothing to do but to publish stored calls."""

    #: The hook that Django runs right after it, if that is one of this class.
    following: "PublishingHook | None" = None
    #: An earlier hook has published its calls.
    is_done = False

    def ready_calls(self) -> Sequence[OutgoingCall] | None:
        """Return the calls to publish, or None if the hook has more to do than that."""
        raise NotImplementedError

    def publish_with_following(self, own: Sequence[OutgoingCall]) -> None:
        calls, hook = list(own), self.following
        while hook and (ready := hook.ready_calls()) is not None:
            calls += ready
            hook.is_done = True
            hook = hook.following
        after_commit.publish(calls, None)  # by now, the producer of a call may be released


def link_neighbours(hooks: Iterable[Any]) -> None:
    """Set ``following`` just before the commit, when the order of the hooks is final."""
    previous = None
    for hook in hooks:
        current = hook if isinstance(hook, PublishingHook) else None
        if previous:
            previous.following = current
        previous = current


class Uncommitted(PublishingHook, rollbacks.WatchedHook):
    """The hook of calls that are stored in an open transaction.

    :param calls: those that have something to do after the commit
    :param watched: the name and the task id of each call whose rollback is to be logged
    """

    def __init__(
        self, calls: Sequence[OutgoingCall], watched: Sequence[rollbacks.Watched] = ()
    ) -> None:
        self.calls, self._watched = calls, watched
        if calls:
            #: Tells ``sekali_worker`` to leave the COMMIT to ``commit()``, which ``hooks`` wraps.
            self.needs_djangos_commit = True

    def ready_calls(self) -> Sequence[OutgoingCall]:
        return self.calls

    def __call__(self) -> None:
        if not self.is_done:
            self.publish_with_following(self.calls)

    def rolled_back(self, since: int) -> Iterable[rollbacks.Watched]:  # noqa: ARG002
        return self._watched
