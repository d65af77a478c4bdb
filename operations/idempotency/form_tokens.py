"""The CSRF token of a page, the key of ``{% idempotency_key %}``, and whose they are.

A cache may give one page to many guests. Only her CSRF secret tells one guest from another, so a
token or a rendered key is her own only if it was made from that secret.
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
    """Return the secret of a masked or unmasked token. It is empty if that is no token."""
    if not _SECRET_OR_TOKEN.fullmatch(token):
        return ""
    if len(token) == csrf.CSRF_TOKEN_LENGTH:
        return str(csrf._unmask_cipher_token(token))  # type: ignore[attr-defined]
    return token


def is_of_one_page(token: str, request: HttpRequest) -> bool:
    """Whether Django has masked it for a page. One that is copied from the cookie is on all."""
    cookie = request.COOKIES.get(settings.CSRF_COOKIE_NAME)
    return len(token) == csrf.CSRF_TOKEN_LENGTH and token != cookie


def new_key(token: str) -> str:
    """Return a random key for the page with this token. It shows for whom it was rendered."""
    return _key(secrets.token_hex(16), secret_in(token))


def is_rendered(key: str) -> bool:
    return bool(_RENDERED_KEY.fullmatch(key))


def is_rendered_for(secret: str, key: str) -> bool:
    match = _RENDERED_KEY.fullmatch(key)
    return bool(match and key == _key(match["random"], secret))


def _key(random: str, secret: str) -> str:
    return f"page-{random}-{hashlib.sha256(f'{random} {secret}'.encode()).hexdigest()[:16]}"
