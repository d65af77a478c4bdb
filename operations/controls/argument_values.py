"""The arguments of operations and calls by name, as text, for selecting and grouping them.

Only what viewers see of a payload is read here, so neither a match nor a group reveals a hidden
value. A number and the string of its digits have the same text.
"""

import json
import random
import re
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from django.db.models import Q, QuerySet

from operations.controls import kind_names, value_search
from operations.kinds import Kind, registry
from operations.kinds.hidden import Filter
from operations.models import Operation
from operations.observability import redaction
from operations.observability.redaction import HIDDEN
from operations.observability.stored_text import storable
from sekali.celery_kinds import CELERY_PREFIX, without_types

#: How many payloads are in memory at once.
LOADED = 200
#: How many payloads a count of values reads at most. Of more, it reads a random sample.
SAMPLE = 100_000
#: Stands for the value of an argument that a call does not have.
NOT_PASSED = "(not passed)"

#: Texts of which PostgreSQL cannot tell whether a payload holds them.
_NOT_COMPARABLE = re.compile(r"[\[{].*|null|NaN|-?Infinity|-?[0-9.]+e[-+][0-9]+|.*\\.*", re.DOTALL)


def has_parameter(kind: Kind, name: str) -> bool:
    """Whether a call of the kind can have an argument of this name."""
    if kind.parameters is None:
        return name in kind.field_names
    if kind_names.is_built_in(kind.name):  # they take anything, and show nothing
        return False
    declared = kind.parameters().parameters
    return name in declared or any(each.kind == each.VAR_KEYWORD for each in declared.values())


def is_always_hidden(kind: Kind, name: str) -> bool:
    return name in kind.personal or redaction.is_secret(name, HIDDEN)


def texts_of(row: Any) -> dict[str, str] | None:
    """The text of each argument, or ``HIDDEN``. None if the arguments are hidden as a whole."""
    if (kind := registry.find(row.kind)) is None:
        return None
    shown = Filter.of(row).payload()
    named = kind.by_name(shown) if kind.by_name else shown
    if not isinstance(named, dict):
        return None
    return {storable(name): _as_text(value) for name, value in named.items()}


def summary(row: Any) -> str:
    """The arguments in one line."""
    texts = texts_of(row)
    return HIDDEN if texts is None else ", ".join(map("=".join, texts.items()))


def _as_text(value: Any) -> str:
    if isinstance(value, dict | list):
        value = without_types(value)
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return HIDDEN if HIDDEN in text else storable(text)


def matching(ids: Sequence[UUID], wanted: Sequence[tuple[str, str]]) -> list[UUID]:
    """Those of ``ids`` whose arguments have all of these names and texts."""
    if any(HIDDEN in text for _, text in wanted):
        return []
    rows, is_task = Operation.objects.filter(pk__in=ids), Q(kind__startswith=CELERY_PREFIX)
    for text in (text for _, text in wanted if not _NOT_COMPARABLE.fullmatch(text)):
        rows = rows.filter(
            Q(is_task, value_search.holding(text, of_tasks=True))
            | Q(~is_task, value_search.holding(text, of_tasks=False))
        )
    candidates = list(rows.order_by().values_list("pk", flat=True))
    return [
        id
        for id, texts in _read(candidates)
        if texts and all(texts.get(name) == text for name, text in wanted)
    ]


def _read(ids: Sequence[UUID]) -> Iterator[tuple[UUID, dict[str, str] | None]]:
    for start in range(0, len(ids), LOADED):
        rows = Operation.objects.filter(pk__in=ids[start : start + LOADED]).order_by()
        for row in rows.values_list("id", "kind", "payload", "validated", named=True):
            yield row.id, texts_of(row)


@dataclass
class ValueCounts:
    """How often each argument has each value.

    :param total: the number of operations
    :param read: how many of them the counts come from
    :param unreadable: of these, how many have arguments that are hidden as a whole
    """

    total: int
    read: int = 0
    unreadable: int = 0
    by_argument: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))

    @property
    def is_estimate(self) -> bool:
        return self.read < self.total

    def most_common(self, name: str, limit: int) -> list[tuple[str, int]]:
        """The values of one argument, with their number among all operations."""
        counts = self.by_argument.get(name, Counter()) + Counter({HIDDEN: self.unreadable})
        counts += Counter({NOT_PASSED: self.read - counts.total()})
        return [(text, round(n * self.total / self.read)) for text, n in counts.most_common(limit)]


def count_values(rows: QuerySet[Operation], *, seconds: float, only: str = "") -> ValueCounts:
    """Count the values of each argument. The operations are read in random order for so long.

    :param only: count just this argument
    """
    deadline, total = time.monotonic() + seconds, rows.count()
    rows = rows.order_by("?")[:SAMPLE] if total > SAMPLE else rows.order_by()
    ids = list(rows.values_list("pk", flat=True))
    random.shuffle(ids)
    counts = ValueCounts(total)
    for _, texts in _read(ids):
        counts.read += 1
        counts.unreadable += texts is None
        for name, text in (texts or {}).items():
            if only in ("", name):
                counts.by_argument[name][text] += 1
        if counts.read % LOADED == 0 and time.monotonic() > deadline:
            return counts
    if total <= SAMPLE:  # some may have come or gone since they were counted
        counts.total = counts.read
    return counts
