"""Collects the secrets in the project's settings, so that no log or error shows them.

Django's error page hides every setting with ``AUTH`` or ``KEY`` in its name. That rule is too wide
for texts, because the value of ``AUTH_USER_MODEL`` would vanish from every traceback.
"""

import re
import warnings
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.utils.encoding import force_str

from sekali import env
from sekali.conf import conf

#: A setting with such a name is a secret, whatever its value looks like.
_SECRET_NAME = re.compile(
    r"(?:PASSWORD|PASSWD|PASSPHRASE|(?<![A-Z])(?:PASS|PWD)|SECRET|TOKEN"
    r"|(?:API|ACCESS|AUTH|SECRET|PRIVATE|SIGNING|ENCRYPTION|LICENSE)[_-]?KEY)S?(?:_FALLBACKS)?\Z"
)
#: Such a name fits ``MAPS_KEY`` as well as ``ROUTING_KEY``, so the value decides.
_DOUBTFUL_NAME = re.compile(r"KEY|TOKEN|SECRET|PASS|CREDENTIAL|SIGNATURE|SALT|AUTH|WEBHOOK|DSN")
_PUBLIC_NAME = re.compile(r"PUBLIC|PUBLISHABLE")
#: A generated value has a long run of letters and digits, or digits in the middle of a word.
_GENERATED = re.compile(r"[A-Za-z0-9]{16}|\d[A-Za-z]{1,15}\d")
_PATH_OF_CODE = re.compile(r"(?:[a-z_][a-z0-9_]*\.)+[A-Za-z_]\w*")
#: Secrets are found down to this depth of dictionaries and lists.
_DEEPEST = 6
#: Django adds the script prefix to these settings when they are first read, and keeps the result.
#: That prefix may be unknown outside a request.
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
    cls = type(value)  # isinstance() would evaluate a lazy object, which may run a query
    if issubclass(cls, str | bytes):
        text = force_str(value, errors="replace")
        if _is_secret(name, text):
            yield text.strip()  # a secret that was read from a file ends with a newline
    elif issubclass(cls, dict) and depth < _DEEPEST:
        for key, item in list(value.items()):
            if type(key) is str:
                yield from _named(f"{name}.{key.upper()}", item, depth + 1)
    elif issubclass(cls, list | tuple | set | frozenset) and depth < _DEEPEST:
        for item in value:
            yield from _named(name, item, depth + 1)


def _is_secret(name: str, text: str) -> bool:
    if _SECRET_NAME.search(name):
        return True
    if not _DOUBTFUL_NAME.search(name) or _PUBLIC_NAME.search(name):
        return False
    return bool(_GENERATED.search(text)) and not _PATH_OF_CODE.fullmatch(text)
