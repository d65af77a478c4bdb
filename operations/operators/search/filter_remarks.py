"""Says which calls a filter by argument leaves out, although its author may have meant them."""

import inspect
import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from django.db.models import Q, QuerySet
from django.template.defaultfilters import pluralize
from django.utils.text import Truncator

from operations.definitions import Kind, registry
from operations.definitions.value_text import loaded, parsed, spellings
from operations.operators.search import argument_values, value_search
from operations.store.claiming import map_calls
from operations.store.controls import kind_names
from sekali import hidden_text

#: A remark counts at most this many calls.
COUNTED = 10_000
#: A hint for an empty result. The user may have pasted a whole column, or an address in another
#: case.
HOW_VALUES_MATCH = "Enter one whole value at a time. Upper and lower case must match."
#: The admin adds a confirmation link to any remark that contains ``--confirm-names``.
_HOW_TO_CONFIRM = (
    "If the decorator moves no argument, one of them has {}. If these names are right, confirm "
    "them, which a command does with --confirm-names."
)
_WITHOUT_NAMES = (
    "Search for the value and tick the calls, or give the decorator's wrapper a __signature__."
)


def remarks(
    rows: QuerySet[Any],
    kinds: Collection[str],
    where: Sequence[tuple[str, str]],
    *,
    confirm_names: bool = False,
) -> list[str]:
    """Return remarks on a filter, such as "Not selected: 3 calls that left plan at its default."

    :param rows: the calls that match the rest of the filter
    :param kinds: the filter's tasks and operations, or all if empty
    :param confirm_names: the filter assumes that no decorator moves an argument
    """
    chosen = [kind for kind in registry.kinds() if kind.name in kinds or not kinds]
    sentences = []
    for name, text in where:
        having = [kind for kind in chosen if argument_values.has_parameter(kind, name)]
        others = [condition for condition in where if condition[0] != name]
        candidates = rows.filter(argument_values.may_match(others)).order_by()
        sentences += [
            *_defaults(candidates, having, name),
            *_doubts(candidates, having, name, text, confirm_names),
            *_straight(candidates, name, text, confirm_names),
        ]
        if "," in text and parsed(text) is text:
            sentences.append(f"{name} is compared with one text that contains a comma.")
        elif {"\n", "\t"} & set(text.strip()) and parsed(text) is text:
            sentences.append(f"{name} is compared with one text, not with each line or cell of it.")
    return sentences


def without_counts(kinds: Collection[str], *, confirm_names: bool) -> list[str]:
    """Return remarks without numbers, for when :func:`remarks` has too many calls to count."""
    return [
        f"Not selected: any call of {kind_names.label(kind.name)} whose decorator hides which "
        "position the argument has. A narrower filter counts those. If the decorator moves no "
        "argument, confirm the names, which a command does with --confirm-names."
        for kind in registry.kinds()
        if kind.name in kinds and kind.task and kind.task.doubtful_names and not confirm_names
    ]


def _straight(rows: QuerySet[Any], name: str, text: str, is_confirmed: bool) -> Iterator[str]:
    """Yield a remark that counts the calls which the text would match with straight quotes."""
    others = spellings(text)[1:]
    if not others:
        return

    @hidden_text.hiding(False)
    def fits(row: Any) -> bool:
        return any(
            named and argument_values.matches(kind, named, [(name, other)])
            for kind, named in argument_values.calls_in(
                row, [name], confirm_names=is_confirmed, compared=True
            )
            for other in others
        )

    candidates = rows.filter(Q(*map(value_search.holding, others), _connector=Q.OR))
    if count := len(value_search.newest(candidates, fits, COUNTED + 1)):
        yield (
            f"Not selected: {_calls(count)} whose {name} has straight quotes where this filter has "
            "curly ones."
        )


def _defaults(rows: QuerySet[Any], kinds: list[Kind], name: str) -> Iterator[str]:
    """Yield a remark that counts the calls which left this argument at its default.

    A filter doesn't select those calls, because the default may have changed since they ran.
    """
    conditions = [condition for kind in kinds if (condition := _left_out(kind, name))]
    if not conditions:
        return
    count = rows.filter(Q(*conditions, _connector=Q.OR)).values("pk")[: COUNTED + 1].count()
    if count:
        yield f"Not selected: {_calls(count)} that left {name} at its default."


def _left_out(kind: Kind, name: str) -> Q | None:
    """Return a condition for calls that omit an argument, or None if a task has no such default."""
    if kind.task is None:
        return Q(kind=kind.name) & ~Q(payload__has_key=name)
    declared = kind.task.get_signature().parameters
    if name not in declared or declared[name].default is inspect.Parameter.empty:
        return None
    # Require delivery_info, to skip calls whose arguments have been erased.
    tests = ["exists(@.celery.delivery_info)", '@.kwargs.type() == "object"']
    tests += ['@.args.type() == "array"', f"!exists(@.kwargs.{json.dumps(name)})"]
    if declared[name].kind < inspect.Parameter.VAR_POSITIONAL:
        tests.append(f"@.args.size() <= {list(declared).index(name)}")
    return Q(value_search.at(f"$ ? ({' && '.join(reversed(tests))})"), kind=kind.name)


def _doubts(
    rows: QuerySet[Any], kinds: list[Kind], name: str, text: str, is_confirmed: bool
) -> Iterator[str]:
    """Yield remarks that count calls with the value in a position that a decorator may move."""
    for kind in kinds:
        if kind.task is None or kind.task.doubtful_names is None:
            continue
        task, of_kind = kind.task, rows.filter(Q(kind=kind.name) | map_calls.over([kind.name]))
        ids = value_search.containing(of_kind, text, limit=COUNTED + 1)
        read = rows.filter(pk__in=ids).values_list("id", "kind", "payload", "validated", named=True)
        count = 0
        example: dict[str, Any] = {}
        with hidden_text.hiding(False):
            calls, shown_calls = (
                [
                    call
                    for row in read
                    for call in argument_values.payloads_in(row, kind, compared=compared) or ()
                ]
                for compared in (True, False)
            )
        for call, shown in zip(calls, shown_calls, strict=True):
            named = task.by_confirmed_name(call) or {}
            has_value = value_search.has(loaded(list(named.values())), text)
            if not (has_value and name in kind.task.doubtful_names(call)):
                continue
            # Confirming the names can't select a call whose arguments don't fit the function and
            # end before this position, so such a call always counts as left out.
            is_too_short = name not in named and any(
                key.startswith("*") for key in task.by_name(call) or ()
            )
            count += is_too_short or not is_confirmed
            # The best example is a call that confirming the names would select.
            is_better = not example or argument_values.matches(kind.name, named, [(name, text)])
            if name in named and is_better and not is_confirmed:
                example = task.by_confirmed_name(shown) or {}
        if count:
            line = Truncator(argument_values.in_line(hidden_text.arguments(example))).chars(200)
            yield (
                f"Not selected: {_calls(count)} of {kind_names.label(kind.name)} with this value, "
                f"because the task's decorator hides which position is {name}. "
                + (_HOW_TO_CONFIRM.format(line) if example else _WITHOUT_NAMES)
            )


def _calls(count: int) -> str:
    return f"over {COUNTED:,} calls" if count > COUNTED else f"{count:,} call{pluralize(count)}"
