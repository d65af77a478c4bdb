"""``sekali_neutralize``. ``tests/incidents/drills`` starts workers on such a copy."""

import uuid
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models.functions import Now

from operations.models import AuditEntry, DeadLetter, Node, Operation, UnreportedSuccess
from operations.running.dispatch.presence import Presence
from operations.store.ending import announcements
from tests.lab.accepting import accept
from tests.lab.durable.echo_app import app, echo
from tests.operations.operators.dead_letters.dead import dead_letter

__all__ = ["app", "echo"]

pytestmark = pytest.mark.usefixtures("locks")


def neutralize(*arguments):
    call_command("sekali_neutralize", "staging", *arguments, stdout=(out := StringIO()))
    return out.getvalue()


def test_it_ends_everything_and_leaves_nothing_to_announce(echo, settings):
    settings.SEKALI_DEPLOYMENT = "staging"
    dead_letter()
    accept(publish=False)
    echo.apply_async(countdown=600)
    times = {"created_at": Now(), "due_at": Now()}
    UnreportedSuccess.objects.create(pk=uuid.uuid4(), is_pickled=False, has_links=True, **times)
    assert "Calls and operations cancelled: 3.\nDead letters discarded: 1." in neutralize()
    assert not Operation.objects.filter(state="cancelled")
    assert not AuditEntry.objects.exists()

    neutralize("--reason=A copy")
    assert set(Operation.objects.values_list("state", flat=True)) == {"cancelled"}
    assert DeadLetter.objects.get().state == "discarded"
    assert announcements.find_unannounced([f"celery:{echo.name}"], may_unpickle=True) == []
    assert not UnreportedSuccess.objects.exists()
    assert AuditEntry.objects.get().action == "deployment.neutralize"


def test_it_refuses_the_settings_and_the_database_of_production(echo, settings):
    echo.apply_async(countdown=600)
    with pytest.raises(CommandError, match="a SEKALI_DEPLOYMENT of its own"):
        neutralize("--reason=A copy")
    settings.SEKALI_DEPLOYMENT = "production"
    with pytest.raises(CommandError, match="the settings of 'production'"):
        neutralize("--reason=A copy")
    Presence(Node.Role.CELERY_WORKER, "celery@production").renew()
    settings.SEKALI_DEPLOYMENT = "staging"
    with pytest.raises(CommandError, match="such as celery@production"):
        neutralize("--reason=A copy")
    assert Operation.objects.get().state == "pending"


@pytest.mark.parametrize("caller", ["The deployment 'production'", "Some process"])
def test_it_refuses_a_database_in_which_production_still_stores_calls(echo, settings, caller):
    settings.SEKALI_DEPLOYMENT = "production"
    if caller == "Some process":
        Presence(Node.Role.DISPATCHER, "production").renew()
        Node.objects.update(stopped=True)
        accept(publish=False)
    else:
        echo.delay()
    settings.SEKALI_DEPLOYMENT = "staging"
    with pytest.raises(CommandError, match=f"{caller} has stored a call"):
        call_command("sekali_neutralize", "staging", "--reason=A copy", stderr=(err := StringIO()))
    about = connection.settings_dict
    assert f"the database {about['NAME']} on {about['HOST']}," in err.getvalue()
    assert Operation.objects.get().state == "pending"

    Operation.objects.update(created_at=Now() - timedelta(seconds=121))
    assert "cancelled: 1." in neutralize("--reason=A copy")


def test_a_later_call_of_the_copy_does_not_hide_one_of_production(echo, settings):
    for settings.SEKALI_DEPLOYMENT in ("production", "staging"):
        echo.delay()
    with pytest.raises(CommandError, match="'production' has stored a call"):
        neutralize("--reason=A copy")
