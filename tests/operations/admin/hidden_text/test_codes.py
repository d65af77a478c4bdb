"""A sentence that is given as a refusal's code or as a dependency's name is a message."""

from contextlib import suppress

import pytest
from django.contrib.auth.models import User

from operations import DependencyError, Refused, operation, testing
from operations.models import Attempt, DeadLetter, LetterGroup, Operation
from operations.models.ledger import LedgerTotal
from operations.observability import metrics
from operations.operators.dead_letters import groups, review
from operations.operators.diagnostics.exporter import operation_metrics
from operations.operators.erasure import own_structure, personal_data
from operations.store.housekeeping import ledger_totals
from tests.lab.durable.bulk_runs import ADA, command
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.pages import read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
TEXT = "Nothing reaches Quarrington"


def run(error, **options):
    @operation(f"shop.{type(error).__name__.lower()}", max_retries=0, **options)
    def job() -> None:
        raise error

    job.enqueue()
    with suppress(DependencyError):
        testing.drain(raise_errors=False)


def counted():
    samples = [each for each in operation_metrics.attempts() if each.metric is metrics.ATTEMPTS]
    return {each.labels[1::2]: each.value for each in samples if each.value}


def stored(*models):
    return str([list(model.objects.values()) for model in models]).lower()


@pytest.fixture(params=["this release", "an earlier release"])
def letter(request, database, locks):
    run(Refused(TEXT)), run(DependencyError(TEXT))
    if request.param == "an earlier release":
        Attempt.objects.filter(outcome="refused").update(error_type=TEXT)
        Attempt.objects.filter(outcome="dead").update(dependency=TEXT)
        DeadLetter.objects.update(dependency=TEXT)
    groups.count_changes()
    return DeadLetter.objects.get()


def test_only_the_caller_and_operators_read_it(letter, staff, chief):
    viewer = staff("view_operation", "view_deadletter", "view_lettergroup")
    pages = ["lettergroup/", f"lettergroup/{letter.signature}/change/"]
    pages += [f"operation/{row.pk}/change/" for row in Operation.objects.all()]
    for page in [*pages, f"deadletter/{letter.pk}/change/"]:
        assert "quarrington" not in read(viewer, f"/admin/operations/{page}").lower(), page
        assert TEXT in read(chief, f"/admin/operations/{page}"), page
    assert Operation.objects.get(state="failed").error["code"] == TEXT
    assert counted() == {("refused", ""): 1, ("dead", ""): 1}


def test_an_erasure_finds_the_text_and_no_counter_falls(letter):
    review.discard(letter, by=ADA, reason="Obsolete")
    wait_until(lambda: ledger_totals.update() or LedgerTotal.objects.filter(name="attempts"))
    command("erase_user", "--text=Quarrington", "--reason=Asked")
    assert "quarrington" not in stored(Operation, Attempt, DeadLetter, LetterGroup, LedgerTotal)
    assert counted() == {("refused", ""): 1, ("dead", ""): 1}


@pytest.mark.usefixtures("letter")
def test_it_is_erased_with_its_owner():
    Operation.objects.update(owner=(owner := User.objects.create(username="ottilie")))
    personal_data.erase(owner.pk)
    assert "quarrington" not in stored(Operation, Attempt, DeadLetter, LetterGroup)


def test_a_code_and_a_declared_name_stay(staff):
    run(Refused("out_of_stock")), run(DependencyError("Mail server"), dependencies=["Mail server"])
    assert counted() == {("refused", ""): 1, ("dead", "Mail server"): 1}
    viewer = staff("view_operation", "view_lettergroup")
    refused = Operation.objects.get(state="failed")
    assert "out_of_stock" in read(viewer, f"/admin/operations/operation/{refused.pk}/change/")
    assert "Mail server" in read(viewer, "/admin/operations/lettergroup/")


def test_dead_letters_are_selected_by_a_name_that_is_not_declared():
    run(DependencyError("Mail server"))
    assert "Mail server" in command("dead-letters", "list", "--service=Mail server")
    assert counted() == {("dead", ""): 1}


def test_no_cut_sentence_is_stored_since_an_erasure_would_miss_it():
    run(DependencyError(TEXT * 4))
    assert DeadLetter.objects.get().dependency == ""


@pytest.mark.parametrize(("name", "is_searched"), [(TEXT, True), ("mail", False)])
def test_an_erasure_searches_a_sentence_in_the_filter_of_a_replay(name, is_searched):
    found = own_structure.data_in_column("replayrun", "filter", {"dependency": name})
    assert (name in found) == is_searched
