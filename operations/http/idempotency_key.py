"""Parses and validates a request's idempotency key, for ``@idempotent`` and ``SubmitView``."""

import os
import re
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from operations.calling.submission import check_key
from operations.errors import InvalidKey
from operations.http.problem import ApiProblem
from operations.observability import logs

log = logs.get_logger(__name__)

HEADER = "HTTP_IDEMPOTENCY_KEY"
MISSING = "Send the header Idempotency-Key, with a new key for each new request."
#: The minimum length of an idempotency key from a client without a user. All such clients share one
#: set of keys, so a key must be too long to guess or to hit by chance.
SHORTEST_ANONYMOUS_KEY = 32
#: The minimum length of an anonymous client's idempotency key if the view has ``scope=``. Fewer
#: clients share the keys then, so the length of a nanoid is enough.
SHORTEST_SCOPED_KEY = 21

# Characters that an unquoted key must not contain. Two header lines arrive joined by a comma, and
# must not be taken for one key.
_NOT_BARE = frozenset(',;"')
_QUOTED = re.compile(r'"(?P<text>(?:[ !#-\[\]-~]|\\["\\])*)"(?P<parameters>.*)', re.DOTALL)
# Parameters of a structured-field item (RFC 8941, section 3.1.2).
_PARAMETERS = re.compile(
    r'(?:[ ]*;[ ]*[a-z*][a-z0-9_.*-]*(?:=(?:"(?:[ !#-\[\]-~]|\\["\\])*"|[^\s",;"]+))?)*[ ]*'
)


def parse(value: str | None) -> str:
    """Read the key from the header's value: bare, or a structured-field string in quotes.

    ``k`` and ``"k"`` are the same key. Case matters. Parameters after the quotes are ignored.

    :param value: None: there is no such header
    :returns: 1 to 255 visible ASCII characters
    :raises InvalidKey: the value holds no such key
    """
    if value is None:
        raise InvalidKey(MISSING)
    key = _unquoted(value.strip(" \t"))
    check_key(key)
    return key


def _unquoted(value: str) -> str:
    if not value.startswith('"'):
        if _NOT_BARE & set(value):
            raise InvalidKey('Quote a key that contains a comma, a semicolon or a quote ("…").')
        return value
    match = _QUOTED.fullmatch(value)
    if match is None:
        raise InvalidKey(r"The quotes are malformed. Inside them, write \" and \\.")
    if not _PARAMETERS.fullmatch(match["parameters"]):
        raise InvalidKey("Send one key. Only parameters may follow its quotes.")
    return re.sub(r"\\(.)", r"\1", match["text"])


def checked(key: object) -> str | None:
    """Validate a key that the project's code has found in a request, and return it as text.

    :raises InvalidKey: the key is neither None, an integer nor a valid string
    """
    check_key(str(key) if type(key) is int else key)
    return None if key is None else str(key)


def require_unguessable(key: str, *, has_scope: bool = False) -> None:
    """Raise :class:`ApiProblem` if the key is too short for clients that share their keys."""
    if len(key) < (shortest := SHORTEST_SCOPED_KEY if has_scope else SHORTEST_ANONYMOUS_KEY):
        with refusing_invalid():
            raise InvalidKey(
                f"Without a login, send a random key of at least {shortest} "
                "characters, such as a UUID."
            )


@contextmanager
def refusing_missing_scope(*, passes_own_errors: bool = False) -> Iterator[None]:
    """Turn a ``LookupError`` from the project's scope function into a 400 response.

    :param passes_own_errors: re-raise the project's own subclasses, for its exception handler
    """
    try:
        yield
    except LookupError as error:
        is_own = type(error).__module__.partition(".")[0] not in ("builtins", "django")
        if is_missing_variable(error) or (passes_own_errors and is_own):
            raise
        # Log the error, since the cause may be a bug on the server rather than the request.
        log.warning("scope_missing", exc_info=error)
        raise ApiProblem(400, "malformed_request", "The request names no scope.") from error


def is_missing_variable(error: Exception) -> bool:
    """Return whether ``os.environ`` raised the error, for a missing environment variable.

    That is the server's fault, so the client must get a 500 and retry, rather than a 400.
    """
    *_, (innermost, _) = traceback.walk_tb(error.__traceback__)
    return innermost.f_globals is vars(os)


@contextmanager
def refusing_invalid() -> Iterator[None]:
    """Turn :class:`InvalidKey` into a 400 response."""
    try:
        yield
    except InvalidKey as error:
        raise ApiProblem(400, "idempotency_key_invalid", str(error)) from error


def missing(*, in_header: bool, field: str | None = None) -> ApiProblem:
    detail = MISSING if in_header else "The request has no idempotency key."
    if field:
        detail += f" You may send the key as {field} in the body instead."
    return ApiProblem(400, "idempotency_key_missing", detail)


def reused(**extra: Any) -> ApiProblem:
    detail = (
        "This key was used for a request with other content, which may have had its effect. "
        "Send that request again unchanged to get its response."
    )
    return ApiProblem(422, "idempotency_key_reused", detail, **extra)
