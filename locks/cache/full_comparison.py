"""Comparison of every cached value with its source, for ``manage.py caches --compare --all``."""

import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from locks.cache.consistency_audit import Comparison, stops_comparison
from locks.cache.definition import EntryDefinition, definition_of
from locks.cache.server import CacheServer

#: The most values that are loaded in a second, since the source also serves the site.
RATE = 500
#: The most values in one call of an entry's ``load_many``.
_BATCH = 100
#: Values that differ from the source are collected up to this number before they are compared
#: again, so that one pause serves them all.
_MOST_SUSPECTS = 1_000


class FullComparison(Comparison):
    """Compares all values of some cache entries. Creating an instance lists their keys."""

    def __init__(self, entries: Iterable[EntryDefinition[Any]]) -> None:
        super().__init__()
        self._keys: dict[EntryDefinition[Any], set[str]] = {entry: set() for entry in entries}
        for key in CacheServer().all_keys():
            if (entry := definition_of(key)) and entry in self._keys:
                self._keys[entry].add(key)
        self.total = sum(map(len, self._keys.values()))
        #: The error of the loader, for each key whose value could not be compared.
        self.errors: dict[str, str] = {}

    def run(self) -> Iterator[int]:
        """Compare the values and delete the wrong ones. Yields how many keys are done."""
        done = 0
        for entry, found in self._keys.items():
            keys = sorted(found)
            for start in range(0, len(keys), _BATCH):
                batch = keys[start : start + _BATCH]
                next_batch_at = time.monotonic() + len(batch) / RATE
                self._compare_loadable(entry, batch)
                if len(self.suspects) >= _MOST_SUSPECTS:
                    self.delete_wrong_values()
                time.sleep(max(0, next_batch_at - time.monotonic()))
                done += len(batch)
                yield done
        self.delete_wrong_values()

    def _compare_loadable(self, entry: EntryDefinition[Any], keys: Sequence[str]) -> None:
        """Compare the keys' values, and record loaders' exceptions in ``errors``.

        If the batch raises, compare each key alone, so that one bad key doesn't hide the others.
        """
        try:
            self.compare(entry, keys)
        except Exception as error:  # a loader may raise anything, such as DoesNotExist
            if stops_comparison(error):
                raise
            if len(keys) == 1:
                self.errors[keys[0]] = f"{type(error).__name__}: {error}"
                return
            for key in keys:
                self._compare_loadable(entry, [key])
