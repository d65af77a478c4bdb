"""The bearer tokens of clients: issue, find, revoke."""

import base64
import re
import secrets
import zlib
from datetime import timedelta
from functools import cache
from typing import Any, TypeVar

from django.contrib.auth import get_user_model
from django.contrib.auth.base_user import AbstractBaseUser
from django.db import DEFAULT_DB_ALIAS, connection, models
from django.db.models.functions import Now
from django.utils import timezone

from operations.database import fetch_one
from operations.models import ApiToken
from operations.models.api_token import digest
from sekali.conf import conf

M = TypeVar("M", bound=models.Model)

PREFIX = "sk_"
_RANDOM_BYTES = 32
#: Tokens of version 0.1 have no checksum.
_FORM = re.compile(r"(?P<secret>sk_[A-Za-z0-9_-]{43})(?P<checksum>[A-Za-z0-9_-]{6})?", re.ASCII)


def issue(user: AbstractBaseUser, name: str, lifetime: timedelta) -> str:
    """Create a token for a user and return it. Only its digest is stored.

    :param name: what the token is for; shown in lists
    :raises ValueError: the lifetime is not above zero
    """
    if lifetime <= timedelta(0):
        raise ValueError("The lifetime of a token must be positive.")
    secret = PREFIX + secrets.token_urlsafe(_RANDOM_BYTES)
    token = secret + _checksum(secret)
    now = timezone.now()
    ApiToken.objects.create(
        user_id=user.pk,
        name=name[:100],
        digest=digest(token),
        created_at=now,
        expires_at=now + lifetime,
    )
    return token


def find(token: str) -> ApiToken | None:
    """Return the row of a valid token together with its active user; else None.

    It takes one statement, and none for a token that was mistyped or invented.
    """
    if not _is_well_formed(token):
        return None
    row = fetch_one(_find_statement(), {"digest": digest(token)}, prepared=True)
    if row is None:
        return None
    found = _instance(ApiToken, "token", row)
    found.user = _instance(get_user_model(), "owner", row)
    return found if found.user.is_active else None


def _is_well_formed(token: str) -> bool:
    match = _FORM.fullmatch(token)
    if match is None:
        return False
    if match["checksum"] is None:
        return bool(conf.SEKALI_OLD_TOKENS)
    return match["checksum"] == _checksum(match["secret"])


def _checksum(secret: str) -> str:
    """Six characters. They prove nothing: whoever knows this function can compute them."""
    return base64.urlsafe_b64encode(zlib.crc32(secret.encode()).to_bytes(4)).decode().rstrip("=")


@cache
def _find_statement() -> str:
    # Every request runs this statement. The ORM would need longer to compose it than a status
    # request takes otherwise.
    user, quoted = get_user_model(), connection.ops.quote_name
    columns = [*_columns(ApiToken, "token"), *_columns(user, "owner")]
    return (
        f"SELECT {', '.join(columns)} FROM {ApiToken._meta.db_table} AS token "  # noqa: S608
        f"JOIN {quoted(user._meta.db_table)} AS owner "
        f"ON owner.{quoted(str(user._meta.pk.column))} = token.user_id "
        "WHERE token.digest = %(digest)s AND token.revoked_at IS NULL "
        "AND token.expires_at > statement_timestamp()"
    )


def _columns(model: type[models.Model], table: str) -> list[str]:
    quoted = connection.ops.quote_name
    return [
        f"{table}.{quoted(str(field.column))} AS {quoted(f'{table}.{field.attname}')}"
        for field in _fields(model)
    ]


def _instance(model: type[M], table: str, row: dict[str, Any]) -> M:
    names = [field.attname for field in _fields(model)]
    return model.from_db(DEFAULT_DB_ALIAS, names, [row[f"{table}.{name}"] for name in names])


@cache
def _fields(model: type[models.Model]) -> list[Any]:
    """The fields that need no join and no conversion. Django loads the others on first use."""
    return [
        field
        for field in (model._meta.concrete_model or model)._meta.local_concrete_fields
        if field.primary_key or not hasattr(field, "from_db_value")
    ]


def revoke(id: int) -> bool:
    """Revoke a token at once. False: there is no such token, or it is revoked already."""
    return ApiToken.objects.filter(pk=id, revoked_at__isnull=True).update(revoked_at=Now()) == 1
