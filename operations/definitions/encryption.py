"""Encrypts data for storage. Import this module lazily, since ``cryptography`` is large."""

import os
import zlib
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from django.conf import settings

from operations.definitions import seals

_NONCE_LENGTH = 12
_PLAIN, _COMPRESSED = b"p", b"z"
#: Data above this many bytes is compressed first, since PostgreSQL can't compress encrypted data.
_LONG = 1500


class Cipher:
    """Encrypts with AES-GCM, under a key derived from ``SECRET_KEY`` and a purpose.

    :param purpose: says what the data is. Decrypting needs the same text
    """

    def __init__(self, purpose: str) -> None:
        self._purpose = purpose

    def encrypt(self, data: bytes) -> bytes:
        packed = _COMPRESSED + zlib.compress(data, 1) if len(data) > _LONG else _PLAIN + data
        nonce = os.urandom(_NONCE_LENGTH)
        return nonce + self._with(settings.SECRET_KEY).encrypt(nonce, packed, None)

    def decrypt(self, stored: bytes) -> bytes | None:
        """Return the original data, or None if neither ``SECRET_KEY`` nor a fallback fits."""
        nonce, encrypted = stored[:_NONCE_LENGTH], stored[_NONCE_LENGTH:]
        for secret in seals.known_secrets():
            try:
                packed = self._with(secret).decrypt(nonce, encrypted, None)
            except InvalidTag, ValueError:
                continue
            return zlib.decompress(packed[1:]) if packed.startswith(_COMPRESSED) else packed[1:]
        return None

    def _with(self, secret: Any) -> AESGCM:
        return AESGCM(bytes.fromhex(seals.keyed_hash(self._purpose, secret)))
