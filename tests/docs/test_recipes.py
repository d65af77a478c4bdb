"""What the manual says about arguments, secrets and options."""

import base64
import json
import re

import pytest
from django.contrib.auth.models import Group
from kombu import serialization

from operations import testing
from operations.models import Operation
from operations.observability import setting_secrets
from tests.docs.pages import read
from tests.operations.celery.tasks import declare
from tests.operations.celery.tasks.conftest import _own_applications, durable_app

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


def test_encrypted_arguments_are_stored_as_text_unless_they_are_masked(db, durable_app, encrypting):
    task = declare(durable_app, pay, name="pay", serializer=encrypting)
    masks = dict(re.findall(r'(\w+repr)="(\w+)"', read("security")))

    def readable(**options):
        call = task.apply_async(["Jane's account"], {"card": "Jane's card"}, **options)
        (row,) = Operation.objects.values()
        assert call.id in str(row)
        Operation.objects.all().delete()
        return set(re.findall("account|card", str(row)))

    assert readable() == {"account", "card"}
    assert readable(**masks) == set()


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
