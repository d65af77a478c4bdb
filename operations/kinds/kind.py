"""What a kind of operation is."""

import hashlib
import inspect
import string
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from typing import Any, Literal

from locks.cache.invalidation_target import Target
from operations.kinds import drf
from operations.kinds.rate import Rate, parse_rate
from operations.kinds.serializer_fields import shape_of
from operations.kinds.signature import Signature

Payload = dict[str, Any]
#: Takes an :class:`operations.Claim` and the validated payload. (The type of the claim is not named
#: here, since that module imports this one.)
Handler = Callable[[Any, Payload], Any]
#: Takes an :class:`operations.Claim`.
Precondition = Callable[[Any], bool]
#: Delays in seconds, or a factor that doubles.
Backoff = Sequence[float] | float

#: The longest name of a resource, in bytes: it is also the key of a lease and of two indexes.
RESOURCE_LIMIT = 255


class _SerializerOfSignature:
    """A kind that declares no serializer gets one only when something validates its JSON."""

    def __get__(self, kind: Any, _: type) -> Any:
        if kind is None:
            return self
        if vars(kind)["serializer"] in (None, self):
            vars(kind)["serializer"] = kind.signature.as_serializer(kind.name)
        return vars(kind)["serializer"]

    def __set__(self, kind: Any, serializer: Any) -> None:
        vars(kind)["serializer"] = serializer


_MADE_ON_FIRST_USE: Any = _SerializerOfSignature()


@dataclass(frozen=True, kw_only=True)
class Kind:
    """A kind of operation with its options, which :func:`operations.operation` describes."""

    name: str
    handler: Callable[..., Any]
    serializer: "type[drf.serializers.Serializer[Any]]" = field(
        default=_MADE_ON_FIRST_USE, compare=False, repr=False
    )
    #: None for a handler that takes the claim and the data of its own serializer.
    signature: Signature | None = None
    resource: str = ""
    queue: str
    atomic: bool = True
    order: Literal["any", "fifo"] = "any"
    on_dead: Literal["continue", "block"] = "continue"
    dependencies: tuple[str, ...] = ()
    autoretry_for: tuple[type[BaseException], ...] = ()
    max_retries: int
    #: ``max_retries`` was given, and so replaces ``SEKALI_MAX_BUG_RETRIES``.
    retries_bugs: bool = False
    retry_backoff: Backoff
    retry_jitter: bool = True
    retry_failed_steps: bool = False
    soft_time_limit: float
    time_limit: float
    key_retention: timedelta
    #: None: ``SEKALI_OPERATION_RETENTION``.
    retention: timedelta | None = None
    payload_revision: int = 1
    incidental: frozenset[str] = field(default_factory=frozenset)
    personal: frozenset[str] = field(default_factory=frozenset)
    critical: bool = False
    precondition: Precondition | None = None
    invalidates: tuple[Target, ...] = ()
    compensate: Handler | None = None
    on_failure: Callable[..., Any] | None = None
    aliases: tuple[str, ...] = ()
    cron: str = ""
    every: timedelta | None = None
    #: An IANA name; empty: Django's ``TIME_ZONE``.
    timezone: str = ""
    overlap: Literal["allow", "skip"] = "allow"
    concurrency: int = 1
    unique: str = ""
    debounce: timedelta | None = None
    max_delay: timedelta | None = None
    expires: timedelta | None = None
    rate: str = ""
    rate_key: str = ""
    cancellable: bool = False
    #: The most operations that one call of the handler gets; 0 if it takes no batches.
    batch: int = 0
    batch_wait: float = 0
    #: For the kind that runs operations stored under an old name: the current name.
    alias_of: str = ""
    #: For the kind of a compensation: the kind whose effects it undoes.
    compensates: str = ""
    #: Only the ending of another operation creates one: a compensation, or ``on_failure``.
    is_follow_up: bool = False
    #: Each call has its own message in the project's Celery queue, which only its worker runs.
    relayed: bool = False
    #: Otherwise a call becomes a dead letter as soon as it loses its worker.
    reruns_lost: bool = True
    #: Hides the arguments of a payload that does not have them by name; see ``hidden.Filter``.
    shown: Callable[..., Payload] | None = None
    #: For a Celery task: its parameters, and the arguments in a payload by their names.
    parameters: Callable[[], inspect.Signature] | None = None
    by_name: Callable[[Payload], dict[str, Any] | None] | None = None
    #: For a Celery task under a decorator: the names by which a payload must not be selected.
    doubtful_names: Callable[[Payload], set[str]] | None = None
    #: Completes a payload that an operator has edited. It raises TypeError if that does not fit.
    edited: Callable[[Payload], Payload] | None = None
    #: Takes the payload and the deployment of a Celery call that is replayed or run again. Returns
    #: the members of its ``celery`` that change, since the task has new time limits or a new route.
    renewal: Callable[[Payload, str | None], dict[str, Any]] | None = None

    def follow_up(self, suffix: str, **options: Any) -> "Kind":
        """A kind that runs after an operation of this one has ended badly, in the same queue.

        It declares no resource, since a dead operation may block its own.
        """
        shared: dict[str, Any] = {"queue": self.queue, "retention": self.retention}
        return Kind(name=self.name + suffix, is_follow_up=True, **shared, **options)

    def personal_in(self, payload: Payload) -> frozenset[str]:
        """The personal fields of a stored payload. An item may have an earlier name."""
        is_item = self.personal and self.signature and self.signature.takes_items
        return self.personal.union(payload) if is_item else self.personal

    def resource_of(self, *, id: object, owner: object, payload: Payload) -> str:
        """The name of the resource that one operation works on.

        A name longer than ``RESOURCE_LIMIT`` is cut, and ends in the digest of the whole name.
        """
        return _shortened(self.resource.format_map(self.with_own_fields(payload, id, owner)))

    def unique_key_of(self, *, owner: object, scope: str, payload: Payload) -> str | None:
        """What waiting operations of one owner and scope must not share; None: no such rule."""
        if not self.unique:
            return None
        name = self.unique.format_map(self.with_own_fields(payload, None, owner))
        return _shortened(f"{self.name} {owner} {scope!r} {name}")

    def rate_key_of(self, *, owner: object, payload: Payload) -> str | None:
        """The key whose rate one operation counts against; None: the kind has no keys."""
        if not self.rate_key:
            return None
        return _shortened(self.rate_key.format_map(self.with_own_fields(payload, None, owner)))

    @cached_property
    def parsed_rate(self) -> Rate | None:
        """The numbers of ``rate``."""
        return parse_rate(self.rate)

    def with_own_fields(self, values: Payload, id: object, owner: object) -> Payload:
        """Add ``{id}`` and ``{owner}`` for a template. A parameter of such a name wins."""
        own = {"id": id, "owner": owner}
        return own | values if self.signature else values | own

    @cached_property
    def field_names(self) -> set[str]:
        """The names of the handler's parameters, or of its serializer's fields."""
        return set(
            self.signature.annotations if self.signature else shape_of(self.serializer).fields
        )

    @cached_property
    def template_names(self) -> set[str]:
        """The fields that ``resource``, ``unique`` and ``rate_key`` name."""
        return names_in(self.resource) | names_in(self.unique) | names_in(self.rate_key)

    @property
    def fifo(self) -> bool:
        """Whether the operations of one resource keep their order."""
        return self.order == "fifo"


def names_in(template: str) -> set[str]:
    """The fields that a template names."""
    return {name for _, name, _, _ in string.Formatter().parse(template) if name is not None}


def _shortened(name: str) -> str:
    whole = name.encode()
    if len(whole) <= RESOURCE_LIMIT:
        return name
    digest = hashlib.sha256(whole).hexdigest()
    return whole[: RESOURCE_LIMIT - len(digest) - 1].decode(errors="ignore") + "~" + digest


def is_kind_name(name: str) -> bool:
    """Whether a kind could have this name: 1 to 100 visible ASCII characters."""
    return 0 < len(name) <= 100 and name.isascii() and name.isprintable() and " " not in name
