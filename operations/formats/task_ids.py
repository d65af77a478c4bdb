"""Converts between a call's Celery task id and the id of its row, the ``operation_id``.

The row's id is a UUIDv7. It begins with the time, on which pruning and the admin's lists rely. A
task id must be random from its first character, because people abbreviate it. So the task id is the
row's id, scrambled with its own random bits into a UUIDv4. Each id can be computed from the other,
so finding a call by its task id needs no further index.
"""

import hashlib
import re
import secrets
import time
from functools import lru_cache
from uuid import UUID

_RANDOM_BITS = 50
_RANDOM = (1 << _RANDOM_BITS) - 1
#: The bits that hold the time in milliseconds. They suffice until the year 2109.
_TIME = ((1 << 42) - 1) << 80
_VERSION_AND_VARIANT = (0xF << 76) | (0b11 << 62)
_V4, _V7 = ((version << 76) | (0b10 << 62) for version in (4, 7))


def new_operation_id() -> UUID:
    """Return a new row id for a call that has no task id yet."""
    return UUID(int=(time.time_ns() // 1_000_000 << 80) | _V7 | secrets.randbits(_RANDOM_BITS))


def timestamp_of(operation_id: UUID) -> float:
    """Return when the id was created, in seconds since 1970."""
    return (operation_id.int >> 80) / 1000


@lru_cache(maxsize=16)  # making one call converts the same id several times
def task_id_of(operation_id: UUID) -> str:
    """Return the task id for a row's id. Only ids from :func:`new_operation_id` are scrambled."""
    number = operation_id.int
    return str(UUID(int=_scrambled(number)) if _is_ours(number) else operation_id)


def resolved(id: UUID) -> UUID:
    """Return the row's id, given either that id or the call's task id."""
    if id.version == 4 and _is_ours(number := _scrambled(id.int)):
        return UUID(int=number)
    return id


def operation_id_of(task_id: str) -> UUID | None:
    """Return the row's id for a task id given as text, or None if the text is not a UUID."""
    try:
        return resolved(UUID(task_id))
    except ValueError:
        return None


def is_random(task_id: str) -> bool:
    """Return whether a task id is a random UUID, like Celery's own, which no two callers choose.

    The hyphens are required, because a hash in 32 hexadecimal digits could pass for such a UUID.
    """
    return bool(re.fullmatch(r"(?i)[\da-f]{8}-[\da-f]{4}-[47][\da-f]{3}-[\da-f-]{17}", task_id))


def request_id_of(task_id: str) -> str:
    """Return the ``request_id`` by which a call with a caller-chosen task id is found.

    Such a task id can't be the row's id, since it may be any text and may be used twice.
    """
    if re.fullmatch(r"[\w.:-]{1,128}", task_id, re.ASCII):
        return task_id
    return hashlib.sha256(task_id.encode(errors="replace")).hexdigest()


def _is_ours(number: int) -> bool:
    """Return whether :func:`new_operation_id` made this id, as its 30 unused zero bits show."""
    return number & ~(_TIME | _RANDOM) == _V7


def _scrambled(number: int) -> int:
    """Turn a row's id into a task id, or back: the function is its own inverse."""
    noise = hashlib.sha256((number & _RANDOM).to_bytes(8)).digest()[:16]
    return number ^ (int.from_bytes(noise) & ~(_RANDOM | _VERSION_AND_VARIANT)) ^ _V4 ^ _V7
