"""Collects the secrets in the project's settings, so that no log or error shows them.

Django's error page hides every setting with ``AUTH`` or ``KEY`` in its name. That rule is too wide
for texts, because the value of ``AUTH_USER_MODEL`` would vanish from every traceback.
"""

import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.utils.encoding import force_str

from sekali import env
from sekali.conf import conf

_WORD = (
    r"(?:PASSWORD|PASSWD|PASSPHRASE|(?<![A-Z])(?:PASS|PWD)|SECRET|TOKEN"
    r"|(?:API|ACCESS|AUTH|SECRET|PRIVATE|SIGNING|ENCRYPTION|LICENSE)[_-]?KEY)S?"
)
#: A setting with such a name is a secret, whatever its value looks like.
_SECRET_NAME = re.compile(rf"{_WORD}(?:_FALLBACKS)?\Z")
_SUFFIX = r"\d*(?:_[A-Z0-9]+){0,2}"
#: Match names that go on after the secret word, such as ``SFTP_PASSWORD_LIVE`` and
#: ``SECRETS.FAST``. ``rest`` is the part after that word. A nested dictionary counts only if its
#: key starts with the word, since a schedule named ``clear_tokens`` holds no secrets.
_QUALIFIED_NAMES = (
    re.compile(rf"(?P<word>{_WORD})(?P<rest>{_SUFFIX})\Z"),
    re.compile(rf"(?:\A[^.]*|\.)(?P<word>{_WORD})(?P<rest>{_SUFFIX}\..*)"),
)
#: A suffix such as ``_LIVE`` or ``_2`` shows that the setting is one of several secrets.
_VARIANT = re.compile(
    r"_?\d+|_(?:LIVE|PROD|PRODUCTION|STAGING|SANDBOX|TEST|DEV|OLD|NEW|PREVIOUS|PRIMARY|SECONDARY)"
)
#: With one of these words in the suffix, as in ``TOKEN_URL``, a setting only describes a secret.
_DESCRIPTIVE = re.compile(
    r"(?<![A-Z])(?:ALGORITHM|ALIAS|AUDIENCE|BACKEND|CACHE|CHANGE|CHAR|CLAIM|CLASS|CONFIG|COOKIE|DIR"
    r"|DOMAIN|ENDPOINT|ENGINE|ENV|ENVIRONMENT|FIELD|FILE|FORMAT|HANDLER|HASHER|HEADER|HOST|ID|ISSUER"
    r"|LABEL|LEVEL|LOCATION|MESSAGE|METHOD|MODE|MODEL|NAME|OPTION|PARAM|PATH|POLICY|PREFIX|PROVIDER"
    r"|PUBLIC|PUBLISHABLE|QUEUE|REGION|RESET|SCOPE|SETTING|SOURCE|STORAGE|SUBJECT|TEMPLATE|TEXT"
    r"|BUCKET|CURRENCY|ENCODING|EXPIRED|FONT|FROM|GROUP|HELP|HINT|LANGUAGE|LOCALE|PATTERN|PLAN|PORT"
    r"|REGEX|SENDER|SUPPORT|SYMBOL|TIMEZONE|ZONE"
    r"|TYPE|URI|URL|USER|USERNAME|VALIDATOR|VERSION)(?:E?S)?(?![A-Z])"
)
#: Names that may be secret, like ``MAPS_KEY``, or not, like ``ROUTING_KEY``. Such a setting is a
#: secret if its value looks generated.
_DOUBTFUL_NAME = re.compile(r"KEY|TOKEN|SECRET|PASS|CREDENTIAL|SIGNATURE|SALT|AUTH|HOOK|DSN")
_PUBLIC_NAME = re.compile(r"PUBLIC|PUBLISHABLE")
#: A generated value has a long run of letters and digits, or digits in the middle of a word.
_GENERATED = re.compile(r"[A-Za-z0-9]{16}|\d[A-Za-z]{1,15}\d")
#: Matches what looks like a human's password: at least eight characters, with a lower-case letter
#: and a digit or symbol, and neither a URL nor a mail address.
_CHOSEN = re.compile(r"(?=.*[a-z])(?=.*[\d!#$%&*+=?^~])(?!.*://|.*@.*\.)\S{8,}")
_PATH_OF_CODE = re.compile(r"(?:[a-z_][a-z0-9_]*\.)+[A-Za-z_]\w*")
#: Captures the path and the query of a URL, both together and separately.
_TARGET = re.compile(r"https?://[^/?#]+(([^?#]*)\??([^#]*))")
#: Secrets are found down to this depth of dictionaries and lists.
_DEEPEST = 6
#: Settings that must not be read here. Django adds the script prefix when they are first read and
#: keeps the result, but that prefix may be unknown outside a request.
_UNREAD = {"MEDIA_URL", "STATIC_URL"}


def collect() -> set[str]:
    """Return the secrets of Sekali's settings, and of the project's other settings."""
    secrets = list(_declared())
    with warnings.catch_warnings(action="ignore"):  # reading a deprecated setting warns
        for name in filter(str.isupper, set(dir(settings)) - _UNREAD):
            secrets += _named(name, getattr(settings, name, None))
    return {force_str(secret, errors="replace") for secret in secrets}


def _declared() -> Iterator[Any]:
    """Yield the values that Django or ``sekali.env`` declare to be secret."""
    yield settings.SECRET_KEY
    for database in settings.DATABASES.values():
        yield database.get("PASSWORD") or ""
    for variable in conf.variables():
        if variable.type == env.URL:
            for url in variable.value.split(";"):
                yield unquote(urlsplit(url).password or "")
        elif variable.type == env.SECRET:
            secret = force_str(variable.value, errors="replace")
            yield secret
            yield from re.split("[,:]", secret)  # FLOWER_BASIC_AUTH has several parts


def _named(name: str, value: Any, depth: int = 0) -> Iterator[str]:
    """Yield the secrets in one setting. An item of a dictionary is named ``SETTING.KEY``."""
    # Use type(), because isinstance() would evaluate a lazy object, which may run a query.
    cls = type(value)
    if issubclass(cls, str | bytes):
        # Strip the value, since a secret that was read from a file may end with a newline.
        text = force_str(value, errors="replace").strip()
        if _is_secret(name, text):
            yield text
            # Hide the path and the query separately too, since urllib3's errors omit the host.
            if target := _TARGET.match(text):
                yield from (part.rstrip("/") for part in target.groups() if _is_secret(name, part))
    elif hasattr(cls, "get_secret_value") and depth < _DEEPEST:
        # Ignore errors, since a vault's client has a method of this name that needs arguments.
        with suppress(Exception):
            yield from _named("SECRET", value.get_secret_value(), depth + 1)
    elif issubclass(cls, dict) and depth < _DEEPEST:
        for key, item in list(value.items()):
            label = key.upper() if issubclass(type(key), str) else ""
            yield from _named(f"{name}.{label}", item, depth + 1)
    elif issubclass(cls, list | tuple | set | frozenset) and depth < _DEEPEST:
        for item in value:
            yield from _named(name, item, depth + 1)


def _is_secret(name: str, text: str) -> bool:
    if _SECRET_NAME.search(name) or (_is_qualified_secret(name, text) and not _names_code(text)):
        return True
    if not _DOUBTFUL_NAME.search(name) or _PUBLIC_NAME.search(name):
        return False
    return bool(_GENERATED.search(text)) and not _PATH_OF_CODE.fullmatch(text)


def _is_qualified_secret(name: str, text: str) -> bool:
    """Whether a setting is a secret although its name goes on after a word such as ``PASSWORD``.

    ``TOKEN_NETWORK`` and the items of ``DESIGN_TOKENS`` have such names too, so the value decides
    unless the name leaves no doubt.
    """
    for pattern in _QUALIFIED_NAMES:
        match = pattern.search(name)
        if match is None or _DESCRIPTIVE.search(match["rest"]):
            continue
        is_listed_secret = match["rest"].startswith(".") and match["word"] != "TOKENS"
        if is_listed_secret or _VARIANT.fullmatch(match["rest"]) or _CHOSEN.fullmatch(text):
            return True
    return False


def _names_code(text: str) -> bool:
    return bool(_PATH_OF_CODE.fullmatch(text)) and text.partition(".")[0] in sys.modules
