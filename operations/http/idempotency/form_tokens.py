"""Makes the keys of ``{% idempotency_key %}``, and tells for whom a key or token was rendered.

A cache may give one page to many anonymous visitors, whom only their CSRF secrets tell apart. So a
CSRF token or a key belongs to a visitor only if it was made from that visitor's secret.
"""

import hashlib
import re
import secrets

from django.conf import settings
from django.http import HttpRequest
from django.middleware import csrf

_SECRET_OR_TOKEN = re.compile(f"(?:[a-zA-Z0-9]{{{csrf.CSRF_SECRET_LENGTH}}}){{1,2}}")
_RENDERED_KEY = re.compile("page-(?P<random>[0-9a-f]{32})-[0-9a-f]{16}")


def secret_of(request: HttpRequest) -> str:
    """Return the CSRF secret that the browser has, or an empty string.

    ``META`` doesn't tell, because Django makes one up there for a browser that has none.
    """
    if settings.CSRF_USE_SESSIONS:
        return secret_in(getattr(request, "session", {}).get(csrf.CSRF_SESSION_KEY, ""))
    return secret_in(request.COOKIES.get(settings.CSRF_COOKIE_NAME, ""))


def secret_in(token: str) -> str:
    """Return the secret in a masked or unmasked CSRF token, or "" if the token is malformed."""
    if not _SECRET_OR_TOKEN.fullmatch(token):
        return ""
    if len(token) == csrf.CSRF_TOKEN_LENGTH:
        return str(csrf._unmask_cipher_token(token))  # type: ignore[attr-defined]
    return token


def is_of_one_page(token: str, request: HttpRequest) -> bool:
    """Whether the token was masked for one page. A copy of the cookie is the same on all pages."""
    cookie = request.COOKIES.get(settings.CSRF_COOKIE_NAME)
    return len(token) == csrf.CSRF_TOKEN_LENGTH and token != cookie


def new_key(token: str) -> str:
    """Return a random key, with a hash that ties it to the secret in this CSRF token."""
    return _key(secrets.token_hex(16), secret_in(token))


def is_rendered(key: str) -> bool:
    return bool(_RENDERED_KEY.fullmatch(key))


def is_rendered_for(secret: str, key: str) -> bool:
    match = _RENDERED_KEY.fullmatch(key)
    return bool(match and key == _key(match["random"], secret))


def _key(random: str, secret: str) -> str:
    return f"page-{random}-{hashlib.sha256(f'{random} {secret}'.encode()).hexdigest()[:16]}"
