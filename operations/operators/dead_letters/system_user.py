"""The user who owns the calls that Sekali itself submits.

Having an owner gives these calls idempotency keys, and no client can see or cancel them. The user
is inactive and has no password, so nobody can log in as that user.
"""

from django.contrib.auth import get_user_model
from django.contrib.auth.hashers import make_password

from operations.store.database import persistently

#: Django's forms and commands reject a colon in a username, so nobody else can take this name.
NAME = "sekali:system"


def system_user() -> int:
    """Return the primary key of the system's user; create the user if it does not exist.

    :raises DatabaseUnavailable: try again later
    """
    defaults = {"is_active": False, "password": make_password(None)}
    users = get_user_model()
    name = {users.USERNAME_FIELD: NAME}
    user, _ = persistently(lambda: users._default_manager.get_or_create(**name, defaults=defaults))
    pk: int = user.pk  # despite the annotation, a custom user's primary key may have any type
    return pk
