"""Which database Sekali's models use. The project's routers have no say in that.

A replica can't see the transaction in which a row was just written, even if it has no lag.
"""

from typing import Any

from django.contrib.auth import get_user_model
from django.db import DEFAULT_DB_ALIAS, models, router

from sekali.conf import conf


def home_of(app_label: str) -> str:
    """The alias of the database that has the tables of one of Sekali's apps."""
    return conf.LOCKS_DATABASE if app_label == "locks" else DEFAULT_DB_ALIAS


def primary_users() -> models.QuerySet[Any]:
    """The project's users, in the database that it writes them to."""
    users = get_user_model()
    return users._default_manager.using(router.db_for_write(users))
