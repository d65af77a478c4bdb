"""The form in which ``@cached`` stores a value: a signature, followed by a pickle.

Unpickling can run code, so write access to Redis must not suffice to supply a pickle. The signature
also covers the cache key, so that a value can't be copied to another argument or tenant.
"""

import hmac
import pickle
from functools import lru_cache
from typing import Any

from django.conf import settings
from django.utils.crypto import salted_hmac

#: Fixed, so that processes with different versions of Python read each other's values.
_PROTOCOL = 5
_SIGNATURE_SIZE = 32


def dumps(key: str, value: Any) -> bytes:
    pickled = pickle.dumps(value, _PROTOCOL)
    return _signature(key, pickled) + pickled


def loads(key: str, body: bytes) -> Any:
    """Reverse :func:`dumps`. Raises ``ValueError``, or whatever unpickling raises."""
    signature, pickled = body[:_SIGNATURE_SIZE], body[_SIGNATURE_SIZE:]
    if not hmac.compare_digest(signature, _signature(key, pickled)):
        raise ValueError("The value was not signed with this SECRET_KEY.")
    return pickle.loads(pickled)  # noqa: S301


def _signature(key: str, pickled: bytes) -> bytes:
    signer = _signer(settings.SECRET_KEY).copy()
    signer.update(b"%b\n%b" % (key.encode(), pickled))
    return signer.digest()


@lru_cache(1)
def _signer(secret: str) -> hmac.HMAC:
    return salted_hmac("locks.cache.cached", b"", secret, algorithm="sha256")
