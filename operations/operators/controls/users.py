"""Finds users by what an operator types, and looks up the names to display for them."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from django.contrib.auth import get_user_model
from django.core.exceptions import ValidationError
from django.db.models import Q

from sekali.routing import primary_users


def find_user(name: str) -> Any | None:
    """Return the user with this ``USERNAME_FIELD``, which may be an email address, or None."""
    return primary_users().filter(**{get_user_model().USERNAME_FIELD: name}).first()


def users_named(text: str) -> list[Any]:
    """Return the primary keys of the users who have this name, mail address or id."""
    users = get_user_model()
    named = Q(**{users.USERNAME_FIELD: text}) | Q(pk__in=_primary_keys([text]))
    if "@" in text and users.get_email_field_name() in {f.name for f in users._meta.fields}:
        named |= Q(**{f"{users.get_email_field_name()}__iexact": text})
    return list(users._default_manager.filter(named).values_list("pk", flat=True))


def users_named_in_any_case(text: str) -> list[Any]:
    """As :func:`users_named`. ``Jane`` also finds ``jane``, unless there is a user ``Jane``."""
    users = get_user_model()
    alike = users._default_manager.filter(**{f"{users.USERNAME_FIELD}__iexact": text})
    return users_named(text) or list(alike.values_list("pk", flat=True))


def names_of(ids: Iterable[str]) -> dict[str, str]:
    """Return the name of each user who still exists, by the text of the primary key."""
    users = get_user_model()
    found = users._default_manager.filter(pk__in=_primary_keys(ids))
    return {str(pk): str(name) for pk, name in found.values_list("pk", users.USERNAME_FIELD)}


def _primary_keys(texts: Iterable[str]) -> list[Any]:
    keys = []
    for text in filter(None, texts):
        with suppress(ValidationError):
            keys.append(get_user_model()._meta.pk.to_python(text))
    return keys
