"""Chooses the database of Sekali's models, regardless of the project's routers.

A router might choose a replica, which can't see a row that the open transaction has just written.
"""

from typing import Any

from django.contrib.auth import get_user_model
from django.db import DEFAULT_DB_ALIAS, models, router

from sekali.conf import conf


def home_of(app_label: str) -> str:
    """Return the alias of the database that has the tables of one of Sekali's apps."""
    return conf.LOCKS_DATABASE if app_label == "locks" else DEFAULT_DB_ALIAS


def primary_users() -> models.QuerySet[Any]:
    """Return a queryset of the project's users on the database for writes, never a replica."""
    users = get_user_model()
    return users._default_manager.using(router.db_for_write(users))
