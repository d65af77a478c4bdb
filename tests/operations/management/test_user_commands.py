"""``export_user`` and ``erase_user`` as a host project gets them."""

import io
import json
from contextlib import suppress
from datetime import timedelta

import pytest
from django.apps import apps
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from uuid_utils.compat import uuid7

from operations import BadPayload, Cancelled, operation
from operations.management.commands import erase_user, export_user
from operations.models import DeadLetter, IdempotencyRecord, Operation
from operations.store.ended import dead_letters
from operations.store.ending import cancellation
from operations.testing import drain
from tests.lab.accepting import accept, owner

pytestmark = pytest.mark.usefixtures("own_kinds")


def run(module, *arguments):
    out = io.StringIO()
    call_command(module.Command(), *arguments, stdout=out)
    return out.getvalue()


def test_operations_are_exported_and_erased_and_the_account_stays(db):
    id = accept(publish=False, user=owner("jane"), label="private", key="private-key")
    other = accept(publish=False, user=owner("other"), label="kept")
    Operation.objects.filter(pk=id).update(validated='"private"', resource="mail:private")
    (exported,) = json.loads(run(export_user, "jane"))["operations"]
    assert (exported["payload"]["label"], exported["idempotency_key"]) == ("private", "private-key")

    with pytest.raises(CommandError, match="1 operation has not ended"):
        run(erase_user, "jane", "--reason=asked")
    cancellation.cancel(id, owner=owner("jane"), versions=None)
    run(erase_user, "jane", "--reason=asked")
    assert "private" not in str([*Operation.objects.values(), *IdempotencyRecord.objects.values()])
    assert Operation.objects.get(pk=other).payload["label"] == "kept"
    assert User.objects.get(username="jane").is_active


def test_an_unknown_user_is_an_error(db):
    for command in ((export_user, "nobody"), (erase_user, "nobody", "--reason=asked")):
        with pytest.raises(CommandError, match="no user 'nobody'"):
            run(*command)


@pytest.mark.parametrize("ending", ["cancelled", "discarded"])
def test_nothing_personal_stays_in_a_compensation_or_its_children(db, ending):
    address, errors = "12 Private Road", [BadPayload, RuntimeError]

    @operation("t.notify")
    def notify(text: str) -> str:
        return text

    def undo(claim, _payload):
        if errors:
            raise errors.pop()(f"No van goes to {address}.")
        return claim.map("tell", notify, [{"text": address}])[0].result

    @operation("t.deliver", atomic=False, resource="van:{to}", compensate=undo)
    def deliver(claim, to: str):
        claim.step("book", str, to)
        with suppress(ValueError):
            claim.step("check", int, "not a number")
        claim.step("pack", int)
        raise Cancelled if ending == "cancelled" else BadPayload

    def stored():
        models = apps.get_app_config("operations").get_models()
        return str([list(model.objects.values()) for model in models])

    deliver.using(owner=owner("jane")).enqueue(address)
    drain(skip_waits=True, raise_errors=False)
    if ending == "discarded":
        dead_letters.discard(
            DeadLetter.objects.get().pk,
            compensation="t.deliver.compensate",
            compensation_id=uuid7(),
            retention=timedelta(days=1),
            by=None,
            reason="asked",
        )
        drain(skip_waits=True, raise_errors=False)
    assert dead_letters.replay(DeadLetter.objects.get(state="open").pk, by=None)
    drain()
    (exported,) = json.loads(run(export_user, "jane"))["operations"]
    assert exported["steps"]["book"] == address
    assert "not a number" not in str(exported)  # an error may describe a service's internals
    assert address in stored()

    run(erase_user, "jane", "--reason=asked")
    assert address not in stored()
