"""``sekali tasks describe`` and the check W033, in projects whose databases cannot store a call."""

import json
from contextlib import contextmanager
from io import StringIO
from unittest import mock

import pytest
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import connections
from django.test import override_settings

from tests.lab.connecting import on_sqlite

pytestmark = pytest.mark.slow


def sekali(*arguments):
    call_command("sekali", *arguments, stdout=(output := StringIO()))
    return output.getvalue()


def warnings():
    found = checks.run_checks(tags=[checks.Tags.compatibility])
    return [each.msg for each in found if each.id == "operations.W033"]


@contextmanager
def routed_to(alias):
    class Router:
        def allow_migrate(self, db, app_label, **_):
            return db == alias if app_label == "operations" else None

    default = connections.settings["default"]
    others = {"jobs": default | {"NAME": "jobs"}, "unpooled": default}
    with (
        mock.patch.dict(connections.settings, others),
        override_settings(DATABASE_ROUTERS=[Router()]),
    ):
        yield


@pytest.mark.parametrize(
    ("set_up", "reason"),
    [(on_sqlite, "but SQLite"), (lambda: routed_to("jobs"), "in the database 'jobs'")],
)
def test_no_task_is_called_durable(mail_task, set_up, reason):
    with set_up():
        listed, (warning,) = sekali("tasks", "describe"), warnings()
        assert "shop.mail: on Celery" in listed
        assert "\n0 of " in listed
        assert reason in listed
        assert reason in warning
        assert {each["durable"] for each in json.loads(sekali("tasks", "describe", "--json"))} == {
            False
        }
        with pytest.raises(CommandError, match=reason):
            sekali("calls", "list")


@pytest.mark.parametrize("alias", ["default", "unpooled"])
def test_a_router_that_leaves_the_tables_in_the_default_database_changes_nothing(mail_task, alias):
    with routed_to(alias):
        assert "shop.mail: durable" in sekali("tasks", "describe")
        assert warnings() == []
