"""Finds invalid or conflicting options of a task or operation."""

from collections.abc import Collection, Iterator, Mapping
from datetime import timedelta
from typing import Any

from django.core import checks

from operations.definitions import drf
from operations.definitions.batch import batch_problems
from operations.definitions.dependency_limits import missing_for_per
from operations.definitions.kind import NO_LIMIT, Kind, is_kind_name, names_in
from operations.definitions.rate import problem_with_rate
from operations.definitions.serializer_fields import child_of, fields_of, shape_of
from operations.definitions.timetable import timetable_problems

#: The placeholders that a template may use besides the fields of the payload.
_OWN_FIELDS = frozenset({"owner", "id"})


def problems_with(kind: Kind) -> Iterator[str]:
    """Yield a message for each option that cannot work, such as "rate_key needs rate."."""
    if not is_kind_name(kind.name):
        yield "the name must be 1 to 100 visible ASCII characters."
    yield from batch_problems(kind)
    yield from _limits(kind)
    yield from _retries(kind)
    yield from _order(kind)
    yield from _timing(kind)
    yield from _schedule(kind)
    yield from _names_of_fields(kind)
    for name in () if kind.signature else _file_fields(shape_of(kind.serializer), "", ()):
        yield (
            f"{name!r} is a file field, and a payload is JSON. Save the upload in a view of its "
            "own and pass its id."
        )


def templates_without_braces(
    name: str, options: Mapping[str, Any], parameters: Collection[str]
) -> Iterator[checks.CheckMessage]:
    """Report each template that is a parameter's name, such as ``resource="order"``."""
    for option in ("resource", "unique", "rate_key"):
        if isinstance(template := options.get(option), str) and template in parameters:
            yield checks.Error(
                f"{name} has {option}={template!r} without braces, so all its calls would share "
                "that value.",
                hint=f"Write {option}='{{{template}}}' to use the argument. If you mean a "
                "constant, choose another one.",
                id="operations.E020",
            )


def _limits(kind: Kind) -> Iterator[str]:
    has_no_soft_limit = kind.soft_time_limit == NO_LIMIT and kind.time_limit > 0
    if not (has_no_soft_limit or 0 < kind.soft_time_limit < kind.time_limit):
        yield f"soft_time_limit {kind.soft_time_limit} must be below time_limit {kind.time_limit}."
    if kind.key_retention <= timedelta(0):
        yield "key_retention must be positive."
    if kind.retention is not None and not kind.is_follow_up:
        # A Celery task may have a shorter retention. Few of its calls have an idempotency key, and
        # pruning keeps those calls for as long as their keys.
        if kind.retention < kind.key_retention and not kind.task:
            yield (
                f"retention cannot be shorter than key_retention ({kind.key_retention}), because "
                "a repeated request is answered from the operation. Lower that too."
            )
        if not is_duration(kind.retention):
            yield "retention must be within 1,000 years."
    if not 0 <= kind.payload_revision < 2**15:
        yield "payload_revision must be from 0 to 32767."


def _retries(kind: Kind) -> Iterator[str]:
    if not kind.max_retries >= 0:
        yield "max_retries cannot be negative."
    if kind.retry_failed_steps and kind.atomic:
        yield "retry_failed_steps needs atomic=False, since an atomic handler has no steps."
    if isinstance(kind.retry_backoff, int | float):
        if not kind.retry_backoff > 0:
            yield "a retry_backoff factor must be above 0."
    elif not kind.retry_backoff or min(kind.retry_backoff) <= 0:
        yield "retry_backoff must be delays above 0 s, or a factor."


def is_duration(value: object) -> bool:
    """Return whether the value is a positive timedelta, small enough to add to today's date."""
    return isinstance(value, timedelta) and timedelta(0) < value <= timedelta(days=365_000)


def _timing(kind: Kind) -> Iterator[str]:
    if problem := problem_with_rate(kind.rate):
        yield problem
    if kind.rate_key and not kind.counts_starts:
        yield "rate_key needs rate."
    for option in ("expires", "debounce", "max_delay"):
        if getattr(kind, option) is not None and not is_duration(getattr(kind, option)):
            yield f"{option} is not a positive timedelta or number of seconds, within 1,000 years."
            return
    if kind.expires and kind.expires.total_seconds() <= kind.batch_wait:
        yield "expires must be longer than batch_wait, or items would expire while they wait."
    if kind.debounce and not kind.unique:
        yield "debounce needs unique, which says what calls belong together."
    if kind.max_delay and not (kind.debounce and kind.debounce <= kind.max_delay):
        yield "max_delay needs debounce, and cannot be shorter."


def _order(kind: Kind) -> Iterator[str]:
    if kind.order not in ("any", "fifo"):
        yield f"order {kind.order!r} is neither 'any' nor 'fifo'."
    if kind.on_dead not in ("continue", "block"):
        yield f"on_dead {kind.on_dead!r} is neither 'continue' nor 'block'."
    if kind.on_dead == "block" and not kind.fifo:
        yield "on_dead='block' needs order='fifo'."
    if kind.fifo and not kind.resource:
        yield "order='fifo' needs a resource."
    if type(kind.concurrency) is not int or not 1 <= kind.concurrency <= 1000:
        yield "concurrency must be a whole number from 1 to 1000."
    elif kind.concurrency > 1 and (kind.fifo or not (kind.resource or kind.compensates)):
        yield "concurrency above 1 needs a resource, and cannot keep order='fifo'."


def _schedule(kind: Kind) -> Iterator[str]:
    if kind.overlap not in ("allow", "skip"):
        yield f"overlap {kind.overlap!r} is neither 'allow' nor 'skip'."
    yield from (why for _, why in timetable_problems(kind.every, kind.cron, kind.timezone))
    if kind.every is None and not kind.cron:
        return
    for name, field in fields_of(shape_of(kind.serializer)).items():
        if field.required:
            yield f"a schedule passes no arguments, so {name!r} needs a default."


def _file_fields(field: Any, path: str, parents: tuple[type, ...]) -> Iterator[str]:
    if isinstance(field, drf.serializers.FileField):
        yield path.lstrip(".")
    elif child := child_of(field):
        yield from _file_fields(child, path, parents)
    elif type(field) not in parents:  # a serializer may contain itself
        for name, inner in fields_of(field).items():
            yield from _file_fields(inner, f"{path}.{name}", (*parents, type(field)))


def _names_of_fields(kind: Kind) -> Iterator[str]:
    fields = kind.field_names
    yield from missing_for_per(kind.limited_by, kind.rate_key, fields)
    for option, names in (
        ("resource", names_in(kind.resource) - _OWN_FIELDS),
        ("unique", names_in(kind.unique) - {"owner"}),
        ("rate_key", names_in(kind.rate_key) - {"owner"}),
        ("invalidates", {n for target in kind.invalidates for n in target.fields} - _OWN_FIELDS),
    ):
        for name in sorted(names - fields):
            yield (
                f"{option} names {name!r}, which is not a field or parameter. To use a URL "
                "parameter, declare a field of that name."
            )
    for option, listed in (("incidental", kind.incidental), ("personal", kind.personal)):
        for name in sorted(listed - fields):
            yield f"{option} names {name!r}, which is not a field or parameter."
