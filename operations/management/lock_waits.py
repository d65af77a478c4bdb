"""Lets a command give up on a lock, and name the session that holds it."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from uuid import UUID

from django.core.management.base import CommandError
from django.db import connection
from django.db.backends.signals import connection_created

from locks.management.base import ReportCommand
from operations.operators.diagnostics.figures import blockers
from operations.store.database import poolers
from sekali.conf import conf


class LockLimitedCommand(ReportCommand):
    """A command that, in a process of its own, waits only a limited time for a database lock."""

    def run_from_argv(self, argv: list[str]) -> None:
        connection_created.connect(_limit)
        try:
            if connection.connection is not None:
                _limit(connection)
            super().run_from_argv(argv)
        finally:
            connection_created.disconnect(_limit)

    def execute(self, *args: Any, **options: Any) -> Any:
        with naming_the_blocker():
            return super().execute(*args, **options)


def _limit(connection: Any, **_: Any) -> None:
    # A pooler would pass the setting on to its other clients.
    if connection.alias == "default" and poolers.is_direct(raw := connection.connection):
        raw.execute(f"SET lock_timeout = {round(conf.DATABASE_LOCK_TIMEOUT * 1000)}")


@contextmanager
def naming_the_blocker(*calls: UUID) -> Iterator[None]:
    """Turn a timed-out wait for a lock into a ``CommandError`` that names the lock's holder."""
    try:
        yield
    except CommandError:
        raise
    except Exception as error:
        if not blockers.is_timeout(error) or connection.in_atomic_block:
            raise
        raise CommandError(blockers.after_timeout(calls)) from error
