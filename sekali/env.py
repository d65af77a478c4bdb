"""Typed readers for environment variables.

Each reader takes the variable's name, its default and a help text, which ``manage.py settings``
shows. Instead of ``NAME``, the variable ``NAME_FILE`` may name a file with the value, as is usual
for a container's secrets.

For an invalid value, a reader raises :class:`django.core.exceptions.ImproperlyConfigured` with the
variable's name and the expected form. So a typo stops the process when it starts.
"""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from django.core.exceptions import ImproperlyConfigured

#: Types of variables that may contain secrets.
SECRET, URL, DATABASE = "secret", "URL", "postgresql://user@host:port/name"
ADDRESSES = "a list of mail addresses and URLs"

_BOOLEANS = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}
_FILE = "_FILE"
#: Matches the underscore after a Service's name in the variables that Kubernetes gives to pods,
#: such as ``REDIS_SERVICE_HOST``.
_SERVICE_LINK = re.compile(
    r"_(?=SERVICE_(HOST|PORT(_\w+)?)$|PORT(_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)?$)"
)


class Variable(NamedTuple):
    """An environment variable or setting, with its value and its documentation."""

    topic: str
    name: str
    #: The type and the unit in words, such as "seconds above 0".
    type: str
    default: Any
    help: str
    #: The value in force.
    value: Any
    #: Parses a text into a value. The second argument names the source, for the error message.
    convert: Callable[[str, str], Any] = lambda raw, _: raw
    #: Whether the project has set the variable, even if only to its default.
    is_given: bool = False


#: All variables that were read, in the order of the settings.
VARIABLES: dict[str, Variable] = {}
_topics = [""]


def topic(title: str) -> None:
    """Set the heading under which the variables that are read from now on are listed."""
    _topics.append(title)


def current_topic() -> str:
    return _topics[-1]


@dataclass(frozen=True)
class Reader[T]:
    parse: Callable[[str], T]
    #: The type, as the documentation names it.
    form: str
    accepts: Callable[[T], object] = lambda _: True
    #: How an error message describes a valid value, if ``form`` is not precise enough.
    expected: str = ""

    def __call__(self, name: str, default: T, help: str = "") -> T:
        raw = _raw(name)
        value = self.convert(raw, f"Environment variable {name}") if raw else default
        VARIABLES[name] = Variable(
            current_topic(), name, self.form, default, help, value, self.convert, bool(raw)
        )
        return value

    def convert(self, raw: str, source: str) -> T:
        with suppress(ValueError, KeyError):
            if self.accepts(value := self.parse(raw)):
                return value
        # The value may hold a password, so neither the message nor a chained exception quotes it.
        raise ImproperlyConfigured(f"{source} must be {self.expected or self.form}.")


def _is_positive(value: float) -> bool:
    return 0 < value < float("inf")


flag = Reader(lambda raw: _BOOLEANS[raw.lower()], "one of 1, 0, true, false")
seconds = Reader(float, "seconds above 0", _is_positive)
number = Reader(float, "a number above 0", _is_positive)
seconds_list: Reader[tuple[float, ...]] = Reader(
    lambda raw: tuple(map(float, raw.split(","))),
    "seconds separated by commas",
    lambda values: all(map(_is_positive, values)),
)
words = Reader(
    lambda raw: [part.strip() for part in raw.split(",") if part.strip()],
    "words separated by commas",
)
#: Reads a list of mail addresses and URLs. A comma inside a URL is part of that URL, unless another
#: URL follows.
addresses = Reader(
    lambda raw: re.findall(r"\w+://(?:(?!,(?:\s|$|\w+://))\S)+|[^\s,]+", raw), ADDRESSES
)


def text(name: str, default: str = "", help: str = "") -> str:
    """Read a variable as plain text. An empty variable counts as not set."""
    return Reader(str, "text")(name, default, help)


def secret(name: str, help: str = "", *, default: str = "") -> str:
    """Read a variable whose value must be hidden in logs and on admin pages."""
    return Reader(str, SECRET)(name, default, help)


def url(name: str, default: str, help: str = "", *, schemes: tuple[str, ...] = ()) -> str:
    """Read a server's URL, or several separated by semicolons. The URLs may contain passwords.

    :param schemes: the allowed schemes, such as ``https``; if empty, any scheme is allowed
    """

    def parse(raw: str) -> str:
        for part in raw.split(";"):
            # Read the port now, which fails if the password has an unescaped /, # or ?. A later
            # error elsewhere would show a part of that password.
            address = urlsplit(part)
            known = not schemes or address.scheme in schemes
            if "://" not in part or address.port == 0 or not known:
                raise ValueError(raw)
        return raw

    beginning = " or ".join(f"{scheme}://" for scheme in schemes) or "its scheme, such as redis://"
    hint = "Encode special characters of its password, such as / as %2F"
    expected = f"a URL that begins with {beginning}. {hint}"
    return Reader(parse, URL, expected=expected)(name, default, help)


def whole(name: str, default: int, help: str = "", *, least: int = 0) -> int:
    """Read an integer that must be at least ``least``."""
    form = f"a whole number >= {least}"
    return Reader(int, form, lambda value: value >= least)(name, default, help)


def is_service_link(name: str) -> bool:
    """Whether Kubernetes set this variable, as it does for each Service in a pod's namespace."""
    services = (name[: end.start()] for end in _SERVICE_LINK.finditer(name))
    return any(f"{service}_SERVICE_HOST" in os.environ for service in services)


def unknown(prefix: str) -> list[str]:
    """Return the names of the variables with this prefix that no setting reads."""
    return [
        name
        for name in sorted(os.environ)
        if name.startswith(prefix)
        and name.removesuffix(_FILE) not in VARIABLES
        and not is_service_link(name)
    ]


def _raw(name: str) -> str:
    raw, path = os.environ.get(name, ""), os.environ.get(name + _FILE, "")
    if not path:
        return raw
    if raw:
        raise ImproperlyConfigured(f"Set only one of {name} and {name}{_FILE}.")
    try:
        # Editors and shells add a byte order mark, blanks and newlines.
        raw = Path(path).read_bytes().decode("utf-8-sig").strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not UTF-8"
        raise ImproperlyConfigured(f"{name}{_FILE}: cannot read {path}: {reason}.") from error
    if not raw:
        raise ImproperlyConfigured(f"{name}{_FILE}: {path} is empty.")
    return raw
