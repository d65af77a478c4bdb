"""Protects the fingerprints (hashes) of requests with ``SECRET_KEY``, which is called *sealing*.

From a plain hash, a reader of a backup could recompute a short secret in the request, such as a
PIN. A sealed fingerprint has 64 characters, like a plain one: a prefix, a random salt, a mark that
identifies the secret key, and a keyed hash of each part.
"""

import secrets
from functools import lru_cache
from hmac import HMAC
from typing import Any

from django.conf import settings
from django.utils.crypto import salted_hmac
from django.utils.encoding import force_bytes

from operations.observability import logs

log = logs.get_logger(__name__)

_PREFIX = "sealed"
_SALT_LENGTH, _MARK_LENGTH, _HASHES_LENGTH = 12, 6, 40


class SecretGone(Exception):
    """Neither ``SECRET_KEY`` nor a fallback has sealed the fingerprint, so it can't be compared."""


def known_secrets() -> list[Any]:
    """Return ``SECRET_KEY``, and then its fallbacks."""
    return [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]


def keyed_hash(text: str, secret: str | None = None) -> str:
    hashed = _empty_hash(settings.SECRET_KEY if secret is None else secret).copy()
    hashed.update(force_bytes(text))
    return hashed.hexdigest()


@lru_cache(maxsize=16)
def _empty_hash(secret: str) -> HMAC:
    return salted_hmac("sekali.seal", "", secret, algorithm="sha256")


def seal(*parts: str) -> str:
    """Return the sealed form of one or two plain hashes. A random salt makes each result differ."""
    salt = secrets.token_hex(_SALT_LENGTH // 2)
    secret = settings.SECRET_KEY
    return "".join([_PREFIX, salt, _mark(salt, secret), *_hashes(salt, secret, parts)])


def is_sealed(stored: str) -> bool:
    return stored.startswith(_PREFIX)


def matches(stored: str, *parts: str) -> bool:
    """Return whether any of the parts matches the corresponding part of a sealed fingerprint.

    :raises SecretGone: the secret key that sealed the fingerprint is no longer configured
    """
    rest = stored.removeprefix(_PREFIX)
    salt, mark = rest[:_SALT_LENGTH], rest[_SALT_LENGTH:-_HASHES_LENGTH]
    secret = next((each for each in known_secrets() if _mark(salt, each) == mark), None)
    if secret is None:
        reason = "The secret that sealed it is gone. Keep an old one in SECRET_KEY_FALLBACKS."
        log.warning("fingerprint_not_compared", extra={"reason": reason})
        raise SecretGone
    hashes = rest[-_HASHES_LENGTH:]
    return any(
        hashes.startswith(each, place * len(each))
        for place, each in enumerate(_hashes(salt, secret, parts))
    )


def _mark(salt: str, secret: str) -> str:
    return keyed_hash(salt, secret)[:_MARK_LENGTH]


def _hashes(salt: str, secret: str, parts: tuple[str, ...]) -> list[str]:
    length = _HASHES_LENGTH // len(parts)
    return [keyed_hash(f"{salt} {part}", secret)[:length] for part in parts]
