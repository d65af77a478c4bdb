"""The ids of Celery tasks, and of the operations that store their calls.

An operation's id is a UUIDv7. It begins with the time, on which pruning and the admin's lists rely.
A task's id must be random from its first character, because people abbreviate it. So it is the
operation's id, scrambled with its own random bits into a UUIDv4. Each follows from the other, and
no index is needed to find a call.
"""

import hashlib
import re
import secrets
import time
from functools import lru_cache
from uuid import UUID

_RANDOM_BITS = 50
_RANDOM = (1 << _RANDOM_BITS) - 1
#: Milliseconds, until the year 2109.
_TIME = ((1 << 42) - 1) << 80
_VERSION_AND_VARIANT = (0xF << 76) | (0b11 << 62)
_V4, _V7 = ((version << 76) | (0b10 << 62) for version in (4, 7))


def new_operation_id() -> UUID:
    """The id for a call that has no task id yet."""
    return UUID(int=(time.time_ns() // 1_000_000 << 80) | _V7 | secrets.randbits(_RANDOM_BITS))


def timestamp_of(operation_id: UUID) -> float:
    """When the id was made, in seconds since 1970."""
    return (operation_id.int >> 80) / 1000


@lru_cache(maxsize=16)  # a caller asks several times
def task_id_of(operation_id: UUID) -> str:
    """For an id from :func:`new_operation_id`. Any other one is its own task id."""
    number = operation_id.int
    return str(UUID(int=_scrambled(number)) if _is_ours(number) else operation_id)


def resolved(id: UUID) -> UUID:
    """The operation's id, given that or the id of its task."""
    if id.version == 4 and _is_ours(number := _scrambled(id.int)):
        return UUID(int=number)
    return id


def operation_id_of(task_id: str) -> UUID | None:
    """:func:`resolved` for any text."""
    try:
        return resolved(UUID(task_id))
    except ValueError:
        return None


def request_id_of(task_id: str) -> str:
    """Return the request id by which the operation of a task id is found.

    A task id that the caller chose is no operation's id, since it may be any text, and repeat.
    """
    if re.fullmatch(r"[\w.:-]{1,128}", task_id, re.ASCII):
        return task_id
    return hashlib.sha256(task_id.encode(errors="replace")).hexdigest()


def _is_ours(number: int) -> bool:
    """Its 30 remaining bits are zero, which tells it from any other UUID."""
    return number & ~(_TIME | _RANDOM) == _V7


def _scrambled(number: int) -> int:
    """Applying this twice gives the number back."""
    noise = hashlib.sha256((number & _RANDOM).to_bytes(8)).digest()[:16]
    return number ^ (int.from_bytes(noise) & ~(_RANDOM | _VERSION_AND_VARIANT)) ^ _V4 ^ _V7
