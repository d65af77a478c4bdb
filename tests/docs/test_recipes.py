"""What the manual says about arguments, secrets and options."""

import base64
import json
import re

import pytest
from django.contrib.auth.models import Group
from kombu import serialization

from operations import testing
from operations.models import Attempt, Operation
from operations.observability import setting_secrets
from tests.lab.durable import declare
from tests.lab.durable.applications import _own_applications, durable_app

__all__ = ["_own_applications", "durable_app"]


def pay(account, card=""):
    pass


@pytest.fixture
def encrypting():
    """A serializer after which no argument can be read."""
    serialization.register(
        "encrypting",
        lambda data: base64.b85encode(json.dumps(data).encode()),
        lambda text: json.loads(base64.b85decode(text)),
        "application/x-encrypted",
        "binary",
    )
    yield "encrypting"
    serialization.unregister("encrypting")


@pytest.mark.parametrize("masks", [{}, {"argsrepr": "hidden", "kwargsrepr": "hidden"}])
def test_encrypted_arguments_are_not_stored_as_text(db, durable_app, encrypting, masks):
    durable_app.conf.accept_content, seen = [encrypting], []

    def pay(account, card=""):
        seen.append((account, card))
        if len(seen) == 1:
            raise task.retry(countdown=0)

    def readable():
        return set(re.findall(r"Janes (\w+)", str([*calls.values(), *Attempt.objects.values()])))

    calls, keep = Operation.objects.all(), {"keep_arguments": True}
    task = declare(durable_app, pay, name="pay", serializer=encrypting, sekali=keep)
    task.apply_async(["Janes account"], {"card": "Janes card"}, **masks)
    assert readable() == set()
    testing.drain(skip_waits=True)
    assert (readable(), seen) == (set(), [("Janes account", "Janes card")] * 2)

    task.apply_async(["Janes account"], {"card": "Janes card"}, serializer="json")
    assert readable() == {"account", "card"}


def test_a_setting_that_repeats_an_unknown_secret_hides_it(settings):
    settings.DOOR_CODE = "quiet river"
    assert "quiet river" not in setting_secrets.collect()
    settings.DOOR_SECRET = settings.DOOR_CODE
    assert "quiet river" in setting_secrets.collect()


@pytest.mark.parametrize("keep", [False, True])
def test_a_rescued_call_says_what_it_was_for_only_with_keep_arguments(db, durable_app, keep):
    declare(durable_app, pay, name="pay", sekali={"keep_arguments": keep}).delay("Jane")
    testing.drain(crash=True)
    call = Operation.objects.get()
    assert (call.state, "Jane" in str(call.payload)) == ("done", keep)


def create_team(name):
    Group.objects.create(name=name)
    raise ConnectionError


def test_atomic_does_not_apply_to_a_direct_call(db, durable_app):
    task = declare(durable_app, create_team, name="create_team", sekali={"atomic": True})
    task.delay("stored")
    task.apply(["eager"])
    with pytest.raises(ConnectionError):
        task("direct")
    testing.drain(raise_errors=False)
    teams = Group.objects.filter(name__in=["stored", "eager", "direct"])
    assert {team.name for team in teams} == {"direct"}
