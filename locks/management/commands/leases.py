"""``manage.py leases``: list the leases that are held now, or release one by force."""

import json
from argparse import ArgumentParser
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError

from locks.leases.backends.interface import HeldLease
from locks.leases.errors import LeaseError
from locks.leases.forced_release import force_release
from locks.leases.held_leases import held_leases, is_old
from locks.leases.holding_calls import calls_of
from locks.management.base import ReportCommand
from locks.management.login_name import login_name
from locks.management.table import aligned
from sekali.one_line import one_line

_COLUMNS = ("key", "owner", "host", "pid", "process", "age", "left", "fence")


class Command(ReportCommand):
    help = "List the leases that are held now, the oldest first, or release one by force."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--json", action="store_true", help="one JSON array instead of a table")
        parser.add_argument(
            "--older-than", type=float, default=0, metavar="SECONDS", help="only those held longer"
        )
        parser.add_argument(
            "--release", action="append", metavar="KEY", help="release this key, whoever holds it"
        )
        parser.add_argument("--reason", default="", help="why it is released, for the log")
        parser.add_argument("--backend", choices=["valkey", "postgres"], default=None)

    def handle(self, *_args: Any, **options: Any) -> None:
        given = options["release"] or ()  # call_command() may pass one key instead of a list
        keys = dict.fromkeys(filter(None, [given] if isinstance(given, str) else given))
        try:
            for key in keys:
                self._release(key, options["reason"], options["backend"])
            if not keys:
                leases = held_leases(options["backend"])
                self._list(
                    [lease for lease in leases if lease.age >= options["older_than"]],
                    as_json=options["json"],
                )
        except (LeaseError, ValueError) as error:
            raise CommandError(str(error)) from error

    def _release(self, key: str, reason: str, backend: str | None) -> None:
        lease = force_release(
            key, by=login_name(), reason=reason, backend=backend, from_command=True
        )
        if lease is None:
            self.stdout.write(f"Nobody holds {key}, or its holder has just changed.")
        else:
            owner = one_line(lease.owner)
            self.stdout.write(f"Released {key}, held by {owner} for {lease.age:.0f} s.")

    def _list(self, leases: list[HeldLease], *, as_json: bool) -> None:
        calls = {
            owner: {"task": call.name, "id": str(call.row.pk)}
            for owner, call in calls_of(leases).items()
        }
        if as_json:
            rows = [
                {**asdict(lease), "old": is_old(lease), "call": calls.get(lease.owner)}
                for lease in leases
            ]
            self.stdout.write(json.dumps(rows))
            return
        cells = (_cells(lease, calls.get(lease.owner, {})) for lease in leases)
        header, *lines = aligned([(*_COLUMNS, "call" if calls else ""), *cells])
        self.stdout.write(header)
        for lease, line in zip(leases, lines, strict=True):
            self.stdout.write(self.style.WARNING(f"{line}  OLD") if is_old(lease) else line)


def _cells(lease: HeldLease, call: dict[str, str]) -> tuple[str, ...]:
    return (
        lease.key,
        lease.owner,
        lease.host,
        str(lease.pid),
        lease.process,
        f"{lease.age:.1f} s",
        f"{lease.remaining:.1f} s",
        str(lease.fence or ""),
        " ".join(call.values()),
    )
