"""Every use of Django's private transaction state, except for reading ``in_atomic_block``."""

from typing import Any

#: In a fork: the original's connections, which must be neither used nor closed.
_inherited: list[Any] = []


def commit_hooks(connection: Any) -> list[Any]:
    """What ``on_commit()`` has registered, as ``(savepoints, function, robust)``.

    Django has no public way to tell which hooks are left after the rollback of a savepoint.
    """
    hooks: list[Any] = connection.run_on_commit
    return hooks


def open_blocks(connection: Any) -> list[Any]:
    """The ``atomic()`` blocks that were entered and not left, outermost first."""
    blocks: list[Any] = connection.atomic_blocks
    return blocks


def close_at_once(connection: Any) -> None:
    """After a plain ``close()``, Django connects again only when every open block has ended."""
    connection.in_atomic_block = connection.closed_in_transaction = False
    connection.close()


def detach_in_fork(connection: Any) -> None:
    """Leave the session to the original process. The fork must not commit its transaction."""
    _inherited.append(connection.connection)
    if connection.in_atomic_block:
        connection.closed_in_transaction = connection.needs_rollback = True
    connection.connection = None
