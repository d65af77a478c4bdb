"""A replay goes on with the arguments of the call's last ``retry()``."""

import pytest

from operations import KeyReused, testing
from operations.models import DeadLetter, Operation, ReplayRun
from operations.store.ended import last_arguments
from tests.lab.durable import declare
from tests.lab.staff import chief, staff
from tests.operations.operators.dead_letters.command_line import command
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import LETTERS, read

pytestmark = pytest.mark.slow

__all__ = ["chief", "staff"]


class Payments:
    """A task that charges once, and polls with the id of its charge until its retries run out."""

    def __init__(self, app, **options):
        self.runs, self.is_settled, self.retries = [], False, True

        def pay(task, order, charge=None):
            self.runs.append((charge, task.request.retries))
            if self.is_settled:
                return
            if not self.retries:
                raise ZeroDivisionError
            raise task.retry(args=[order], kwargs={"charge": charge or "ch_1"}, countdown=0)

        self.pay = declare(app, pay, bind=True, max_retries=1, **options)

    def work(self):
        self.runs.clear()
        testing.drain(skip_waits=True, raise_errors=False)
        return DeadLetter.objects.filter(state="open").first()


def decide(*arguments):
    command(*arguments)
    advance(ReplayRun.objects.latest("pk"), 2)


@pytest.fixture
def app(durable_app, db):
    durable_app.conf.accept_content = ["json", "pickle"]
    return durable_app


@pytest.mark.quick
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_each_replay_has_the_last_arguments_and_a_fresh_count(app, serializer):
    payments = Payments(app, serializer=serializer)
    payments.pay.delay(7)
    letter = payments.work()
    for _ in range(2):
        decide("replay", letter.pk)
        letter = payments.work()
        assert payments.runs == [("ch_1", 0), ("ch_1", 1)]


def test_control_with_the_first_arguments_a_replay_charges_again(app, monkeypatch):
    monkeypatch.setattr(last_arguments, "payload_for_replay", lambda *_: None)
    payments = Payments(app)
    payments.pay.delay(7)
    decide("replay", payments.work().pk)
    payments.work()
    assert payments.runs[0] == (None, 0)


def test_operators_see_the_last_arguments(app, chief):
    payments = Payments(app)
    payments.pay.delay(7)
    letter = payments.work()
    page = f"{LETTERS}{letter.pk}"
    reports = command("show", letter.pk), read(chief, f"{page}/change/")
    assert all("ch_1" in text and "Earlier" in text for text in reports)
    assert "ch_1" in chief.get(f"{page}/edit/").text


@pytest.mark.parametrize(("edit", "charge"), [("charge=ch_2", "ch_2"), ("order=8", "ch_1")])
def test_an_edit_starts_from_the_last_arguments_and_outlasts_them(app, edit, charge):
    payments = Payments(app)
    payments.pay.delay(7)
    decide("edit", payments.work().pk, "--set", edit, "--reason", "Wrong")
    payments.retries = False
    decide("replay", payments.work().pk)
    assert payments.runs == [(charge, 0)]
    payments.work()
    assert payments.runs == [(charge, 0)]


def test_the_key_still_matches_the_first_arguments(app):
    payments = Payments(app)
    first = payments.pay.apply_async([7], key="order-7")
    decide("replay", payments.work().pk)
    assert payments.pay.apply_async([7], key="order-7").id == first.id
    with pytest.raises(KeyReused):
        payments.pay.apply_async([7], {"charge": "ch_1"}, key="order-7")


def test_the_resource_and_the_copies_follow_the_arguments(app):
    payments = Payments(app, sekali={"resource": "charge:{charge}"})
    payments.pay.delay(7)
    decide("replay", payments.work().pk)
    call = Operation.objects.get()
    assert (call.resource, call.payload["charge"]) == ("charge:ch_1", "ch_1")


def test_a_success_erases_the_first_arguments_too(app):
    payments = Payments(app)
    payments.pay.delay("order-4711")
    decide("replay", payments.work().pk)
    assert "order-4711" in str(DeadLetter.objects.get().replaced_payload)
    payments.is_settled = True
    payments.work()
    assert "order-4711" not in str([*Operation.objects.values(), *DeadLetter.objects.values()])
