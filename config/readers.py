"""Readers for the environment variables that only this project has; see ``sekali.env``."""

import os
from typing import Any

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict

from sekali.env import DATABASE, Reader

fraction = Reader(float, "a number from 0 to 1", lambda value: 0 <= value <= 1)


def is_set(name: str) -> bool:
    return bool(os.environ.get(name) or os.environ.get(f"{name}_FILE"))


def choice(name: str, default: str, values: tuple[str, ...], help: str = "") -> str:
    """Read a variable that must be one of ``values``."""
    form = " or ".join(values)
    return Reader(str, form, lambda word: word in values)(name, default, help)


def database(name: str, default: str, help: str = "") -> dict[str, Any]:
    """Read libpq's ``postgresql://user:password@host:port/name?option=value`` for ``DATABASES``.

    Several servers may be given, as ``host:port,host:port``. Then the one that accepts writes is
    used.
    """
    expected = f"{DATABASE}, with only libpq's options. Encode special characters, such as @ as %40"
    return _database(Reader(str, DATABASE, _database, expected)(name, default, help))


def _database(url: str) -> dict[str, Any]:
    try:
        options = {name: str(value) for name, value in conninfo_to_dict(url).items()}
    except ProgrammingError:
        raise ValueError from None
    host, port = options.pop("host", ""), options.pop("port", "")
    # After an unencoded @ or /, libpq takes a part of the password for the server's address. An
    # error about the connection would then show that part.
    has_address = "@" not in host[1:] and all(int(each or 0) < 2**16 for each in port.split(","))
    if not (url.startswith(("postgresql://", "postgres://")) and has_address):
        raise ValueError
    if "," in host:
        options.setdefault("target_session_attrs", "read-write")
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": options.pop("dbname"),
        "USER": options.pop("user", ""),
        "PASSWORD": options.pop("password", ""),
        "HOST": host,
        "PORT": port,
        "OPTIONS": options,
    }
