"""The database in which this app keeps its rows and the sequence of fences."""

from typing import Any

from sekali.conf import conf


def database_alias() -> str:
    """Alias of the database: ``settings.LOCKS_DATABASE``, or ``default``."""
    alias: str = conf.LOCKS_DATABASE
    return alias


def commit_hooks(connection: Any) -> list[Any]:
    """What ``on_commit()`` has registered, as ``(savepoints, function, robust)``.

    Django has no public way to tell which hooks are left after the rollback of a savepoint.
    ``tests/operations/attempts/test_invalidation.py`` fails if this list changes.
    """
    hooks: list[Any] = connection.run_on_commit
    return hooks
