"""Says which calls a filter by argument leaves out, although its author may have meant them."""

import inspect
import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from django.db.models import Q, QuerySet
from django.template.defaultfilters import pluralize

from operations.controls import argument_values, kind_names, value_search
from operations.kinds import Kind, registry
from operations.kinds.value_text import parsed

#: A remark counts at most this many calls.
COUNTED = 10_000
#: Goes with an empty result, which may be due to a pasted column or an address in another case.
HOW_VALUES_MATCH = "Enter one whole value at a time. Upper and lower case must match."


def remarks(
    rows: QuerySet[Any], kinds: Collection[str], where: Sequence[tuple[str, str]]
) -> list[str]:
    """Return the sentences that belong beside the number of matches.

    :param rows: the operations that match the rest of the filter
    :param kinds: the kinds of the filter; empty: all
    """
    chosen = [kind for kind in registry.kinds() if kind.name in kinds or not kinds]
    sentences = []
    for name, text in where:
        having = [kind for kind in chosen if argument_values.has_parameter(kind, name)]
        others = [condition for condition in where if condition[0] != name]
        candidates = rows.filter(argument_values.may_match(others)).order_by()
        sentences += [
            *_defaults(candidates, having, name),
            *_doubts(candidates, having, name, text),
        ]
        if "," in text and parsed(text) is text:
            sentences.append(f"{name} is compared with one text that contains a comma.")
        elif {"\n", "\t"} & set(text.strip()) and parsed(text) is text:
            sentences.append(f"{name} is compared with one text, not with each line or cell of it.")
    return sentences


def _defaults(rows: QuerySet[Any], kinds: list[Kind], name: str) -> Iterator[str]:
    """Count the calls without this argument. Its default may have changed since they ran."""
    conditions = [condition for kind in kinds if (condition := _left_out(kind, name))]
    if not conditions:
        return
    count = rows.filter(Q(*conditions, _connector=Q.OR)).values("pk")[: COUNTED + 1].count()
    if count:
        yield f"Not selected: {_calls(count)} that left {name} at its default."


def _left_out(kind: Kind, name: str) -> Q | None:
    """Return the condition that a call omits an argument, or None if it has no default."""
    if kind.task is None:
        return Q(kind=kind.name) & ~Q(payload__has_key=name)
    declared = kind.task.signature().parameters
    if name not in declared or declared[name].default is inspect.Parameter.empty:
        return None
    # Without delivery_info, the arguments have been erased.
    tests = ["exists(@.celery.delivery_info)", '@.kwargs.type() == "object"']
    tests += ['@.args.type() == "array"', f"!exists(@.kwargs.{json.dumps(name)})"]
    if declared[name].kind < inspect.Parameter.VAR_POSITIONAL:
        tests.append(f"@.args.size() <= {list(declared).index(name)}")
    return Q(value_search.at(f"$ ? ({' && '.join(reversed(tests))})"), kind=kind.name)


def _doubts(rows: QuerySet[Any], kinds: list[Kind], name: str, text: str) -> Iterator[str]:
    """Count the calls that have the value, but in a position whose name is not certain."""
    for kind in kinds:
        if kind.task is None or kind.task.doubtful_names is None:
            continue
        ids = value_search.containing(rows.filter(kind=kind.name), text, limit=COUNTED + 1)
        payloads = rows.filter(pk__in=ids).values_list("payload", flat=True)
        count = sum(name in kind.task.doubtful_names(payload) for payload in payloads)
        if count:
            yield (
                f"Not selected: {_calls(count)} of {kind_names.label(kind.name)} with this value, "
                f"because the task's decorator hides which position is {name}. Search for the "
                "value and tick the calls, or give the decorator's wrapper a __signature__."
            )


def _calls(count: int) -> str:
    return f"over {COUNTED:,} calls" if count > COUNTED else f"{count:,} call{pluralize(count)}"
