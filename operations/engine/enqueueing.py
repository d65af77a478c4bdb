"""``enqueue()`` and the other methods that ``@operation`` adds to a function."""

import uuid
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import islice
from typing import Any, Literal, Self

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import transaction
from django.db.models import Q
from django.utils import timezone
lazy from uuid_utils import uuid7

from operations.definitions import Kind
from operations.definitions.cron import ambiguity
from operations.definitions.option_checks import is_duration
from operations.definitions.timetable import Timetable
from operations.errors import OperationNotFound
from operations.store.database import forks, persistently
from sekali import tenants
lazy from locks.cache import running_calls
lazy from operations.calling.handles import Handle, Handles
lazy from operations.calling.schedules import stored
lazy from operations.calling.submission import (
    Submission,
    check_key,
    check_scope,
    key_text,
    owner_id,
    warn_if_unsuccessful,
)
lazy from operations.definitions import payload
lazy from operations.models.user_field import user_checked
lazy from operations.store.accepting import acceptance
lazy from operations.store.controls import quotas

#: How many items ``insert_many()`` reads into memory and inserts at once.
BATCH = 1000


@dataclass(frozen=True)
class Enqueuer[**P, R]:
    """Enqueues calls of one operation. They commit or roll back with the caller's transaction."""

    kind: Kind
    _options: dict[str, Any] = field(default_factory=dict)

    def using(
        self,
        *,
        key: str | int | uuid.UUID | None = None,
        run_after: timedelta | datetime | None = None,
        owner: Any = None,
        scope: str | None = None,
        priority: int | None = None,
        expires: timedelta | datetime | None = None,
    ) -> Self:
        """Return a copy with these options.

        :param key: an idempotency key of 1 to 255 visible ASCII characters. The same key gives the
            same call; with other arguments it raises :exc:`KeyReused`
        :param run_after: a delay, or an aware datetime
        :param owner: a user or its primary key. Only the owner sees the call over REST
        :param scope: a tenant or partner, with separate idempotency keys and a fair share of the
            workers
        :param priority: from -32768 to 32767, by default 0; higher starts first
        :param expires: the deadline for starting: a duration after the call is due, or an aware
            datetime. Overrides the operation's option
        """
        text = key_text(key)
        check_key(text)
        check_scope("" if scope is None else scope)
        if not isinstance(run_after, timedelta | datetime | None):
            raise TypeError("run_after must be a timedelta or an aware datetime.")
        if isinstance(run_after, datetime) and timezone.is_naive(run_after):
            raise ValueError("run_after must be an aware datetime.")
        if isinstance(run_after, timedelta) and abs(run_after.days) > 365_000:
            raise ValueError("run_after must be within 1,000 years.")
        if not (priority is None or (isinstance(priority, int) and -(2**15) <= priority < 2**15)):  # type: ignore[redundant-expr]
            raise ValueError("priority must be a whole number from -32768 to 32767.")
        if not isinstance(expires, timedelta | datetime | None):
            raise TypeError("expires must be a timedelta or an aware datetime.")
        if isinstance(expires, datetime) and timezone.is_naive(expires):
            raise ValueError("expires must be an aware datetime.")
        if isinstance(expires, timedelta) and not is_duration(expires):
            raise ValueError("expires must be positive, and within 1,000 years.")
        given = {"key": text, "run_after": run_after, "scope": scope, "priority": priority}
        given |= {"owner": owner_id(owner), "expires": expires}
        changed = {name: value for name, value in given.items() if value is not None}
        return replace(self, _options=self._options | changed)

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Store a call with these arguments. Only the database is needed.

        :raises TypeError, ValueError: an argument is wrong; nothing is stored
        :raises KeyReused, NotAccepting, QuotaUsedUp, DatabaseUnavailable: see :func:`submit`
        """
        submission = Submission(self.kind, **self._options)
        with user_checked():
            accepted = submission.accept(lambda: submission.read_arguments(args, kwargs))
        warn_if_unsuccessful(accepted.operation)
        return Handle(accepted.operation["id"], accepted.operation)

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """:meth:`enqueue` for async code."""
        return await sync_to_async(lambda: self.enqueue(*args, **kwargs))()

    def enqueue_many(self, items: Iterable[Mapping[str, Any]]) -> Sequence[Handle[R]]:
        """Store a call for each dictionary of arguments: all of them, or none.

        For an operation with ``batch``, pass the items themselves.

        :returns: the calls' handles, in order
        """
        if "key" in self._options:
            raise TypeError("A key names one operation. Call using(key=...).enqueue() for each.")
        with forks.avoiding_inherited():
            return self._store_many(items)

    def _store_many(self, items: Iterable[Mapping[str, Any]]) -> Sequence[Handle[R]]:
        shared = Submission(self.kind, **self._options)
        shared.raise_if_refused()
        has_quota = shared.owner is not None and quotas.quota_of(shared.owner, self.kind.name)
        if not (self.kind.unique or has_quota):
            return insert_many(self.kind, items, **self._options)
        submissions: list[Submission] = []
        keys: list[str] = []
        for item in items:
            with _item_named(submissions.__len__):
                submission = Submission(self.kind, **self._options)
                _read_item(submission, item)
                keys.append("" if self.kind.fifo else submission.unique_key() or "")
            submissions.append(submission)
        # Store the calls sorted by their ``unique`` value. Two concurrent callers with the same
        # values in opposite orders would otherwise store some of them twice.
        ids = [b""] * len(keys)
        with user_checked(), transaction.atomic():
            for index in sorted(range(len(keys)), key=keys.__getitem__):
                ids[index] = submissions[index].accept(lambda: None).operation["id"].bytes
        return Handles(b"".join(ids))

    def schedule(
        self,
        name: str,
        *,
        cron: str = "",
        timezone: str = "",
        every: timedelta | None = None,
        arguments: Mapping[str, Any] | None = None,
        overlap: Literal["allow", "skip"] | None = None,
    ) -> None:
        """Create or replace the schedule of this name. It commits with the caller's transaction.

        Its calls get the ``owner``, ``scope`` and ``priority`` of :meth:`using`, and what
        middleware captures now. Replacing a schedule keeps a pause, and a tick that is due.

        :param name: 1 to 150 characters, unique among all operations, owners and scopes
        :param cron: with ``timezone``, or else ``every``: as in :func:`operation`
        :param arguments: by name; they are validated now
        :param overlap: by default the operation's ``overlap``
        :raises TypeError, ValueError: an option or argument is wrong, or another tenant has a
            schedule of this name; nothing is stored
        """
        if other := self._options.keys() - {"owner", "scope", "priority"}:
            raise TypeError(f"{min(other)} applies to one operation, and not to a schedule.")
        cron, timezone = cron or "", timezone or ""
        if not (isinstance(cron, str) and isinstance(timezone, str)):  # type: ignore[redundant-expr]
            raise TypeError("cron and timezone must be strings.")
        if not isinstance(arguments, Mapping | None):
            raise TypeError("arguments must be a dictionary of keyword arguments.")
        for _, why in stored.problems(name, every, cron, timezone, overlap or ""):
            raise ValueError(f"Invalid schedule for {self.kind.name}: {why}")
        if doubt := ambiguity(cron):
            warnings.warn(f"Schedule {name!r}: {doubt}", stacklevel=2)
        submission = Submission(self.kind, **self._options)
        submission.read_arguments((), arguments or {})
        tenant = tenants.inside() or tenants.of_scope(self._options.get("scope", ""))
        submission.scope = submission.scope or tenant
        timetable = Timetable.of(every, cron, timezone)
        with user_checked():
            stored.save(name, timetable, overlap or "", submission, tenant)

    def get(self, id: uuid.UUID | str) -> Handle[R]:
        """Return the handle of a call of this operation, whoever owns it.

        :raises OperationNotFound: there is none
        """
        try:
            handle: Handle[R] = Handle(uuid.UUID(str(id)))
        except ValueError:
            raise OperationNotFound(f"{id!r} is not the id of an operation.") from None
        if handle.kind not in (self.kind.name, *self.kind.aliases):
            raise OperationNotFound(f"Operation {id} is a {handle.kind}, not a {self.kind.name}.")
        return handle

    def find(self, key: str | int | uuid.UUID) -> Handle[R] | None:
        """Return the handle of the call with this idempotency key, without starting one.

        Keys are separate for each owner and scope, so pass those to :meth:`using` first.

        :returns: None if the key was never used, or is no longer kept
        :raises InvalidKey: no call could have this key
        """
        text = key_text(key)
        check_key(text or "")
        options: dict[str, Any] = self._options | {"key": text}
        caller = Submission(self.kind, **options)

        def is_under(owner: Any, scope: str) -> Q:
            stored = acceptance._key_parameters(owner, scope, text)
            return Q(owner=stored["key_owner"], scope=stored["key_scope"])

        is_found = is_under(caller.owner, caller.scope)
        for former in caller.former_keys:
            is_found |= is_under(*former) & Q(former_scopes=None)
        # Look the model up here, because this module is imported before models can be loaded.
        records = apps.get_model("operations", "IdempotencyRecord")
        names = [caller.kind.name, *caller.kind.aliases]
        found = records.objects.filter(is_found, kind__in=names, key=text)
        ids = found.values_list("operation_id", flat=True)
        id = persistently(ids.first)
        return None if id is None else Handle(id)


@contextmanager
def _item_named(index: Callable[[], int]) -> Iterator[None]:
    """Add the current item's index to a ``TypeError`` or ``ValueError`` from the block."""
    try:
        yield
    except (TypeError, ValueError) as error:
        error.add_note(f"The error is in the item at index {index()}.")
        raise


def _read_item(submission: Submission, item: Mapping[str, Any]) -> payload.Input:
    if submission.kind.batch:
        return submission.read_arguments((), dict.fromkeys(submission.kind.field_names, item))
    if not isinstance(item, dict | Mapping):
        raise TypeError("Each item must be a dictionary of keyword arguments.")
    return submission.read_arguments((), item)


def insert_many(
    kind: Kind,
    items: Iterable[Mapping[str, Any]],
    *,
    parent_step: int | None = None,
    **options: Any,
) -> Handles[Any]:
    """Store many calls for the dispatcher to send, without applying ``unique`` or any limits.

    :param options: ``owner``, ``scope``, ``priority``, ``run_after`` and ``expires``
    """
    shared = Submission(kind, **options)
    ids = bytearray()

    def rows(batch: list[Mapping[str, Any]]) -> Iterator[tuple[str, str, str, str, str | None]]:
        for item in batch:
            id, input, resource = uuid7(), _read_item(shared, item), ""
            rate_key = None
            if kind.resource or kind.rate_key:
                derived = payload.derived_columns(kind, input, id=id, owner=shared.owner)
                resource, rate_key = derived["resource"], derived["rate_key"]
            shared.note_continuation()
            ids.extend(id.bytes)
            yield str(id), input.payload, input.validated, resource, rate_key

    remaining = iter(items)
    with user_checked(), transaction.atomic():
        running_calls.before_call()
        while batch := list(islice(remaining, BATCH)):
            with _item_named(lambda: len(Handles(bytes(ids)))):
                checked = list(rows(batch))
            acceptance.accept_many(checked, parent_step=parent_step, **shared.columns())
    if ids and parent_step is None:
        shared.kind.introduce(uuid.UUID(bytes=bytes(ids[:16])))
    return Handles(bytes(ids))
