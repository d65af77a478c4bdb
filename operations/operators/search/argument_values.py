"""Reads the arguments of calls by name, for selecting and grouping calls.

Payloads are read as staff see them, with secret and personal values hidden. With ``compared``, an
argument keeps a value that a personal one repeats, so never show such a result. The number ``7``
and the string ``"7"`` have the same text.
"""

import random
import re
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any
from uuid import UUID

from django import forms
from django.db.models import Q, QuerySet

from operations.definitions import Kind, registry
from operations.definitions.hidden import Filter
from operations.definitions.kind import TaskKind
from operations.definitions.value_reader import FROM_TEXT, Ambiguous, Reader
from operations.definitions.value_text import loaded, parsed, plain, printed, straightened
from operations.models import Operation
from operations.observability import redaction
from operations.observability.redaction import HIDDEN
from operations.observability.stored_text import storable
from operations.operators.search import bounded, copied_text, value_search
from operations.store.claiming import map_calls
from operations.store.controls import kind_names

#: How many payloads are in memory at once.
LOADED = 200
#: The most payloads that ``count_values()`` reads. If there are more, it reads a random sample.
SAMPLE = 100_000
#: Stands for the value of an argument that a call does not have.
NOT_PASSED = "(not passed)"

_ID = r"(?:[0-9a-fA-F-]{32,36}|#?[0-9]++|\"[^\"]*+\")"
_SEVERAL_IDS = re.compile(rf"(?:{_ID}(?: or | and |[,;|\s]++))++{_ID}?")


def has_parameter(kind: Kind, name: str) -> bool:
    """Return whether a call of this task or operation can have an argument of this name."""
    if kind.task is None:
        return name in kind.field_names
    if kind_names.is_built_in(kind.name):  # Celery's own tasks have no searchable arguments
        return False
    declared = kind.task.get_signature().parameters
    return name in declared or any(each.kind == each.VAR_KEYWORD for each in declared.values())


def is_always_hidden(kind: Kind, name: str) -> bool:
    return name in kind.personal or redaction.is_secret(name, HIDDEN)


def named_of(
    row: Any, only: Collection[str] = (), *, compared: bool = False
) -> dict[str, Any] | None:
    """Return a call's arguments by name as staff see them, or None if all are hidden.

    :param only: return just these arguments, which avoids searching the others for secrets
    """
    if (kind := registry.find(row.kind)) is None:
        return None
    shown = Filter.of(row).payload(only=only, compared=compared)
    named = kind.task.by_name(shown) if kind.task else shown
    if not isinstance(named, dict):
        return None
    return {name: value for name, value in named.items() if name in only or not only}


def summary(row: Any) -> str:
    """Return a call's arguments in one line, such as ``user_id=7, plan="pro"``."""
    return HIDDEN if (named := named_of(row)) is None else in_line(named)


def in_line(named: Mapping[str, Any]) -> str:
    """Format named arguments as in ``user_id=7, plan="pro"``."""
    return ", ".join(f"{storable(name)}={printed(value)}" for name, value in named.items())


def _as_text(data: Any) -> str:
    """Return a value as the text that selects its calls in a ``NAME=VALUE`` filter."""
    text = plain(value := loaded(data))
    if HIDDEN in text:
        return HIDDEN
    is_changed = text != text.strip() or text.startswith(("=", '"', "'")) or storable(text) != text
    return printed(value) if is_changed else text


def parse(text: str, kinds: Collection[str] = (), *, keep_quotes: bool = False) -> tuple[str, str]:
    """Parse the condition ``NAME=VALUE``, and return the name and the text of the value.

    :param kinds: the tasks and operations whose annotations apply, or all if empty
    :param keep_quotes: never read curly quotes as straight ones
    :raises forms.ValidationError: the text is no condition, or the value is hidden or ambiguous
    """
    name, equals, wanted = text.partition("=")
    if not (equals and name.strip()) or storable(text) != text:
        raise forms.ValidationError("Enter a name and a value, such as customer_id=4711.")
    pair = {(name := name.strip()): wanted}
    if redaction.redact_value(pair) != pair:  # filters are shown and logged, so allow no secret
        raise forms.ValidationError("This value is hidden, so calls cannot be selected by it.")
    # Straighten only the curly quotes around a text. Changing an apostrophe inside the text could
    # select another customer's calls, so ``filter_remarks`` only counts such calls.
    if not keep_quotes and straightened(wanted) != wanted and not _is_stored(wanted, kinds):
        wanted = straightened(wanted)
    named = [kind for kind in registry.kinds() if kind.name in kinds or not kinds]
    readers = [_reader(k.task, k.signature, name) for k in named if has_parameter(k, name)]
    typed = wanted.removeprefix("=")
    errors = [error for reader in readers if (error := _misspelling(reader, typed))]
    if errors and len(errors) == len(readers):
        raise errors[0]
    advice = _misreading(typed.strip(), readers, named)
    if advice and not _is_stored(wanted, kinds):
        raise forms.ValidationError(f"{advice} If you mean this very text, put it in quotes.")
    return name, wanted


def _misreading(text: str, readers: list[Reader], kinds: list[Kind]) -> str:
    """Return advice if the text looks like several values, such as ``7, 8``, or else ``""``."""
    value = parsed(text)
    several = "A condition takes one value, so repeat the action for each."
    if isinstance(value, list):
        takes_lists = any(
            list in reader.types or not (reader.types and reader.is_strict) for reader in readers
        )
        return "" if takes_lists else several
    if value is not text:
        return ""
    further = re.search(r"[,;&\s](\w+) ?=", text)
    if further and any(has_parameter(kind, further[1]) for kind in kinds):
        return "A condition names one argument. A command takes --where once for each."
    if any(str in reader.types for reader in readers):
        return ""
    if _SEVERAL_IDS.fullmatch(text):
        return several
    takes_numbers = all(reader.types.keys() & {int, float} for reader in readers)
    number = re.fullmatch(r"[#+]?0*([0-9]{1,30})\.?", text)
    if number and (takes_numbers or text.startswith("#")):
        return f"Write this number as {number[1]}."
    return ""


def _is_stored(text: str, kinds: Collection[str]) -> bool:
    """Return whether a stored call has this text in its arguments, or False after a timeout.

    Celery doesn't check arguments against a task's annotations. So a text that looks like the
    operator's typo, such as ``#42`` for an ``int``, may be what a caller really passed.
    """
    rows = Operation.objects.filter(Q(kind__in=[*kinds, *map_calls.KINDS]) if kinds else Q())
    with bounded.suppress_timeout(), bounded.within(copied_text.LOOKUP_TIME):
        return bool(value_search.containing(rows, text, limit=1))
    return False


def _misspelling(reader: Reader, text: str) -> forms.ValidationError | None:
    """Return an error if the text spells a value, such as a date, in a way that can't match.

    Other values that don't fit the annotation are allowed, since Celery lets a caller pass them.
    """
    if not text or parsed(text) is not text or re.match("[-0-9]{10}T[0-9]{2}:", text):
        return None  # the text is empty, or spelled as the admin prints values
    try:
        value = reader.read(text)
    except forms.ValidationError as error:
        has_spellings = reader.types.keys() & {bool, Decimal, date, datetime}
        return error if has_spellings or isinstance(error, Ambiguous) else None
    if type(value) in (*FROM_TEXT, bool) and not value_search.wanted_by(text).matches(value):
        return forms.ValidationError(f"Write this value as {plain(value)}, or a text in quotes.")
    return None


@lru_cache(maxsize=1024)
def _reader(task: TaskKind | None, signature: Any, name: str) -> Reader:
    """Return an argument's :class:`Reader`, given ``kind.task`` and ``kind.signature``."""
    if task:
        return Reader.of(task.get_signature().parameters.get(name))
    annotation = signature and signature.annotations.get(name)
    return Reader(annotation.hint if annotation else Any)


def matches(kind_name: str, named: Mapping[str, Any], wanted: Sequence[tuple[str, str]]) -> bool:
    """Return whether a call's named arguments meet all ``(name, text)`` conditions."""

    def has(name: str, text: str) -> bool:
        value, matches = loaded(named[name]), value_search.wanted_by(text).matches
        if matches(value):
            return True
        if isinstance(value, str) and (kind := registry.find(kind_name)):
            # Parse the stored string too, because an operation stores a decimal or a date as text.
            reader = _reader(kind.task, kind.signature, name)
            if reader.types.keys() & {Decimal, date, datetime}:
                with suppress(forms.ValidationError):
                    return matches(reader.read(value))
        return False

    return all(name in named and has(name, text) for name, text in wanted)


def may_match(wanted: Sequence[tuple[str, str]]) -> Q:
    """Return a condition that preselects rows in PostgreSQL. :func:`matches` then decides."""
    return Q(*(value_search.holding(text) for _, text in wanted))


def calls_in(
    row: Any, only: Collection[str] = (), *, confirm_names: bool = False, compared: bool = False
) -> list[tuple[str, dict[str, Any] | None]]:
    """Return ``(kind, arguments)`` for each call in a row, with arguments as in :func:`named_of`.

    The row of a ``map()`` or of a chunk stands for many calls.

    :param confirm_names: also name positional arguments that the task's decorator might move
    """
    kind = registry.find(map_calls.inner_kind(row.kind, row.payload))
    if not (kind and kind.task):
        kind = registry.find(row.kind)
    if not (kind and kind.task) or (kind.name == row.kind and not kind.task.doubtful_names):
        return [(row.kind, named_of(row, only, compared=compared))]
    task = kind.task

    def named(payload: dict[str, Any]) -> dict[str, Any] | None:
        found = (task.by_confirmed_name if confirm_names else task.by_name)(payload)
        doubtful = task.doubtful_names(payload) if task.doubtful_names and not confirm_names else ()
        return found and {
            name: value
            for name, value in found.items()
            if name not in doubtful and (name in only or not only)
        }

    # With ``confirm_names``, read all arguments. ``only`` would skip the positional ones that get a
    # name only through the confirmation.
    payloads = payloads_in(row, kind, () if confirm_names else only, compared=compared)
    if payloads is None:
        return [(kind.name, None)]
    return [(kind.name, named(payload)) for payload in payloads]


def payloads_in(
    row: Any, kind: Kind, only: Collection[str] = (), *, compared: bool = False
) -> list[dict[str, Any]] | None:
    """Return the payloads of a task's calls in a row as staff see them, or None if hidden.

    The task's own row has one payload. The row of a ``map()`` or ``starmap()`` has one per item.
    """
    if row.kind == kind.name:
        return [Filter.of(row).payload(only=only, compared=compared)]
    items = (named_of(row, ["it"], compared=compared) or {}).get("it")
    if not isinstance(items, list):
        return None
    return [{"args": [item] if row.kind.endswith(".map") else item, "kwargs": {}} for item in items]


def _read(ids: Sequence[UUID]) -> Iterator[Any]:
    for start in range(0, len(ids), LOADED):
        rows = Operation.objects.filter(pk__in=ids[start : start + LOADED]).order_by()
        yield from rows.values_list("id", "kind", "payload", "validated", named=True)


@dataclass
class ValueCounts:
    """How often each argument has each value.

    :param total: the number of calls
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
        """Return an argument's most common values, with counts scaled up to all calls."""
        counts = self.by_argument.get(name, Counter()) + Counter({HIDDEN: self.unreadable})
        counts += Counter({NOT_PASSED: self.read - counts.total()})
        return [(text, round(n * self.total / self.read)) for text, n in counts.most_common(limit)]


def count_values(
    rows: QuerySet[Operation], *, seconds: float, only: str = "", confirm_names: bool = False
) -> ValueCounts:
    """Count the values of each argument, reading calls in random order for up to ``seconds``.

    :param only: count just this argument
    """
    deadline, total = time.monotonic() + seconds, rows.count()
    rows = rows.order_by("?")[:SAMPLE] if total > SAMPLE else rows.order_by()
    ids = list(rows.values_list("pk", flat=True))
    random.shuffle(ids)
    counts = ValueCounts(total)
    for rows_read, row in enumerate(_read(ids), 1):
        for _, named in calls_in(row, [only] if only else [], confirm_names=confirm_names):
            counts.read += 1
            counts.unreadable += named is None
            for name, value in (named or {}).items():
                counts.by_argument[storable(name)][_as_text(value)] += 1
        counts.total = round(total * counts.read / rows_read)  # a map() row holds many calls
        if rows_read % LOADED == 0 and time.monotonic() > deadline:
            return counts
    if total <= SAMPLE:  # all rows were read, though their number may have changed since count()
        counts.total = counts.read
    return counts
