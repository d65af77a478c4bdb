"""Helpers that work on Django's private transaction state.

Other modules use parts of that state too, such as ``needs_rollback`` and ``savepoint_ids``.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from django.db import Error


def commit_hooks(connection: Any) -> list[Any]:
    """What ``on_commit()`` has registered, as ``(savepoints, function, robust)``.

    Django has no public way to tell which hooks are left after the rollback of a savepoint.
    """
    hooks: list[Any] = connection.run_on_commit
    return hooks


def run_commit_hooks(connection: Any, hooks: list[Any]) -> None:
    """Run the hooks of a transaction that has committed, although Django saw an error."""
    connection.run_on_commit = hooks
    connection.run_and_clear_commit_hooks()


class InvalidationHook(partial[None]):
    """A commit hook that deletes cached values. Its only argument is their keys."""


def run_last_hook_after_invalidations(connection: Any) -> None:
    """Like :func:`run_last_hook_first`, but leave each :class:`InvalidationHook` before it."""
    hooks = enumerate(commit_hooks(connection), start=1)
    after = max((n for n, hook in hooks if isinstance(hook[1], InvalidationHook)), default=0)
    run_last_hook_first(connection, after)


def run_last_hook_first(connection: Any, after: int = 0) -> None:
    """Move what ``on_commit()`` has just registered before the transaction's other hooks.

    :param after: how many hooks stay before it
    """
    blocks, hooks = open_blocks(connection), commit_hooks(connection)
    of_test = sum(block._from_testcase for block in blocks)
    if of_test == len(blocks):
        return
    first = 0
    if of_test:  # ``captureOnCommitCallbacks()`` relies on the positions of earlier hooks
        savepoint = connection.savepoint_ids[of_test - 1]
        first = next(n for n, hook in enumerate(hooks) if savepoint in hook[0])
    hooks.insert(max(first, after), hooks.pop())


def open_blocks(connection: Any) -> list[Any]:
    """The ``atomic()`` blocks that were entered and not left, outermost first."""
    blocks: list[Any] = connection.atomic_blocks
    return blocks


def is_in_test_case(connection: Any) -> bool:
    """Whether the open transaction belongs to a ``TestCase``, which never commits."""
    return any(block._from_testcase for block in open_blocks(connection))


def own_blocks(connection: Any) -> list[Any]:
    """The open ``atomic()`` blocks, apart from those of a ``TestCase``."""
    return [block for block in open_blocks(connection) if not block._from_testcase]


def is_in_own_block(connection: Any) -> bool:
    """Whether an ``atomic()`` block is open, apart from those of a ``TestCase``."""
    return bool(own_blocks(connection))


@contextmanager
def reopened(connection: Any) -> Iterator[None]:
    """Inside ``commit()``, go on with the ``atomic()`` block that Django has just left.

    Any error rolls the transaction back. Django itself does that only for database errors.
    """
    connection.in_atomic_block = True
    try:
        yield
    except BaseException:
        connection.in_atomic_block = False
        with suppress(Error):
            connection.rollback()
        raise
    connection.in_atomic_block = False


@contextmanager
def rollback_requests(connection: Any) -> Iterator[list[bool]]:
    """Collect the arguments of ``set_rollback()`` that concern the current ``atomic()`` block.

    ``get_rollback()`` is also true after an error in ``save()`` that the caller has swallowed.
    """
    requests: list[bool] = []
    set_rollback, depth = connection.set_rollback, len(connection.savepoint_ids)

    def record(rollback: bool) -> None:
        set_rollback(rollback)
        if not any(connection.savepoint_ids[depth:]):
            requests.append(bool(rollback))

    connection.set_rollback = record
    try:
        yield requests
    finally:
        connection.set_rollback = set_rollback


def close_at_once(connection: Any) -> None:
    """After a plain ``close()``, Django connects again only when every open block has ended."""
    connection.in_atomic_block = connection.closed_in_transaction = False
    connection.close()


def close_as_lost(connection: Any) -> None:
    """Close it after an error. An attempt can tell that from a ``close()`` by its own handler."""
    if connection.connection is not None:
        connection.connection.close()
    connection.close()


def forget_session(connection: Any) -> None:
    """Drop the session without closing it. An open ``atomic()`` block can then only fail."""
    if connection.in_atomic_block:
        connection.closed_in_transaction = connection.needs_rollback = True
    connection.connection = None
