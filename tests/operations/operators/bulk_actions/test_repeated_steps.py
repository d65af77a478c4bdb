"""Running a call again names the finished steps that it repeats."""

from io import StringIO

import pytest
from django.core.management import call_command
from django.utils.html import escape

from operations import Refused, current_claim, testing
from operations.models import Operation
from operations.operators.bulk_actions import repeated_steps
from sekali import hidden_text
from tests.lab.durable import declare

pytestmark = pytest.mark.slow

CALLS = "/admin/operations/operation/"


@pytest.fixture
def refused(db, durable_app):
    def refused(*names, **options):
        def fulfil(customer):
            for name in names:
                current_claim().call(name.format(customer), str)
            raise Refused("undeliverable")

        declare(durable_app, fulfil, sekali={"steps": True, **options}).delay("zoe@example.com")
        testing.drain()
        return Operation.objects.get(state="failed").pk

    return refused


@pytest.mark.parametrize("names", [(), ("charge", "<b>mail")])
def test_the_confirmation_the_preview_and_the_command(refused, admin_client, names):
    id, said, named = refused(*names), StringIO(), "They include: charge, <b>mail."
    for page in (
        admin_client.post(f"{CALLS}?q={id}", {"action": "run_again", "_selected_action": id}),
        admin_client.get(f"{CALLS}bulk/?action=run_again&state=failed"),
    ):
        assert page.status_code == 200
        assert (escape(named) in page.text) == ("finished steps" in page.text) == bool(names)
    call_command(
        "sekali", "calls", "run-again", id, "--reason=test", "--force", stdout=said, stderr=said
    )
    assert (named in said.getvalue()) == bool(names)


def test_ten_steps_are_named(refused):
    (warning,) = repeated_steps.warnings([refused(*(f"page-{n}" for n in range(12)))])
    assert warning.endswith("page-8, page-9.")


@pytest.mark.parametrize(("personal", "hides"), [([], False), ([], True), (["customer"], False)])
def test_names_are_hidden_as_in_the_timeline(refused, personal, hides):
    id = refused("mail {}", personal=personal)
    with hidden_text.hiding(hides):
        (warning,) = repeated_steps.warnings([id])
    assert ("zoe" not in warning) == bool(personal or hides)
