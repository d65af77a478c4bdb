"""``manage.py warm_cache``: load frequently used values before somebody asks for them."""

import json
from argparse import ArgumentParser
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError
from tqdm import tqdm

from locks.cache import CacheEntry, entries
from locks.cache.errors import CacheUnavailable
from locks.cache.warming import Warmed, warm
from locks.management.base import ReportCommand


class Command(ReportCommand):
    help = (
        "Load the hot values of cache entries that are not cached, for example after the cache was "
        "cleared. Fails if they are not cached afterwards."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "entries", nargs="*", metavar="ENTRY", help="names of cache entries; by default all"
        )
        parser.add_argument("--json", action="store_true", help="one JSON object instead of lines")

    def handle(self, *_args: Any, **options: Any) -> None:
        hot = tqdm(_hot_entries(options["entries"]), unit="entry", disable=None, delay=1)
        warmed = {entry.name: self._warm(entry) for entry in hot}
        if options["json"]:
            results = {name: asdict(result) for name, result in warmed.items()}
            self.stdout.write(json.dumps(results, indent=2))
        else:
            for name, result in warmed.items():
                self.stdout.write(
                    f"{name}: {result.hot} hot, {result.before} were cached, {result.cached} are"
                )
        if incomplete := [name for name, result in warmed.items() if not result.is_complete]:
            raise CommandError(
                f"Not all values of {', '.join(incomplete)} are cached: the cache stores nothing, "
                "or they were invalidated meanwhile. See the log."
            )

    def _warm(self, entry: CacheEntry[Any]) -> Warmed:
        try:
            return warm(entry)
        except CacheUnavailable as error:
            raise CommandError(f"The cache does not respond: {error}") from error
        except Exception as error:  # a loader may raise anything; --traceback shows it
            raise CommandError(
                f"{entry.name} cannot be loaded: {type(error).__name__}: {error}"
            ) from error


def _hot_entries(names: list[str]) -> list[CacheEntry[Any]]:
    """Return the named cache entries, or without names, all entries that declare ``hot``."""
    hot = {entry.name: entry for entry in entries() if entry.hot is not None}
    for name in names:
        if name not in hot:
            known = any(entry.name == name for entry in entries())
            problem = "declares no hot values" if known else "is not a cache entry"
            with_hot = ", ".join(hot) or "none"
            raise CommandError(f"{name!r} {problem}. Entries with hot values: {with_hot}.")
    return [hot[name] for name in dict.fromkeys(names or hot)]
