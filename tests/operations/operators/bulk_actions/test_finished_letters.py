"""A dead letter says whether a replay would repeat a function that had finished."""

import json
from unittest import mock

import pytest
from celery import chord
from celery.exceptions import Ignore
from django.contrib.auth.models import Group
from django.db import transaction
from kombu.exceptions import EncodeError

from locks import LeaseLost, leased
from operations import operation, testing
from operations.models import DeadLetter, ReplayRun
from operations.operators.bulk_actions import run_preview
from tests.lab.durable import declare
from tests.lab.durable.canvas_app import tasks
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST
from tests.operations.operators.dead_letters.command_line import command
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import LETTERS, read

pytestmark = pytest.mark.slow

__all__ = ["chief", "staff", "tasks"]


def only_letter():
    testing.drain(skip_waits=True, raise_errors=False)
    return DeadLetter.objects.get()


@pytest.fixture
def loses_lease(locks):
    @leased("card", ttl=30)
    def charge(*, lease):
        Group.objects.create(name=f"charged {lease.fence}")
        locks.flush()
        with pytest.raises(LeaseLost):
            lease.renew()

    return charge


def writes_have_stayed():
    return Group.objects.filter(name__startswith="charged").exists()


@pytest.mark.quick
def test_each_report_says_that_the_function_had_finished(tasks, loses_lease, chief):
    declare(tasks.app, loses_lease).apply_async(link=tasks.body.s())
    letter = only_letter()
    assert (letter.error_type, writes_have_stayed()) == ("LeaseLost", True)
    reports = [
        command("show", letter.pk),
        command("replay", letter.pk, "--dry-run"),
        read(chief, f"{LETTERS}{letter.pk}/change/"),
        read(chief, f"{LETTERS}{letter.pk}/edit/"),
        read(chief, f"{LETTERS}decide/?action=replay&id={letter.pk}"),
        read(chief, f"{LIST}{letter.operation_id}/change/"),
    ]
    shown = json.loads(command("show", letter.pk, "--json"))
    assert (shown["function_finished"], shown["links_sent"]) == (True, "none")
    preview = json.loads(command("replay", letter.pk, "--dry-run", "--json"))
    assert (preview["function_finished"], len(preview["warnings"])) == (1, 1)
    for text in (*reports, command("replay", letter.pk)):
        assert "had finished" in text
        assert "The links were not sent." in text


@pytest.mark.parametrize("way", ["atomic", "decorator", "half-way"])
def test_no_report_says_so_if_its_work_is_not_done(tasks, loses_lease, way):
    if way == "atomic":
        task = declare(tasks.app, loses_lease, sekali={"atomic": True})
    elif way == "decorator":
        task = declare(tasks.app, transaction.atomic(loses_lease))
    else:
        task = declare(tasks.app, leased("card", ttl=30)(lambda: 1 / 0))
    task.apply_async(link_error=tasks.part.si("errback"))
    letter = only_letter()
    assert (letter.function_finished, letter.links_sent, writes_have_stayed()) == (None, "", False)
    preview = command("replay", letter.pk, "--dry-run")
    assert "had finished" not in preview + command("show", letter.pk)


@pytest.mark.parametrize(
    ("links", "expected"), [("", ""), ("i", "all"), ("s", "none"), ("is", "some")]
)
def test_a_value_that_cannot_be_encoded(tasks, links, expected):
    """An immutable link doesn't get the value, so it is sent."""
    call = declare(tasks.app, lambda: {1, object()}).s()
    if "i" in links:
        call.link(tasks.part.si("a"))
    (call | tasks.part.s() if "s" in links else call).delay()
    letter = only_letter()
    assert (letter.error_type, letter.function_finished) == ("EncodeError", True)
    assert (letter.links_sent, tasks.runs["a"]) == (expected, "i" in links)


def test_a_task_that_stores_its_own_result_has_not_finished(tasks):
    def work(self):
        self.backend.mark_as_done(self.request.id, "early", request=self.request)
        raise EncodeError

    declare(tasks.app, work, bind=True).delay()
    assert only_letter().function_finished is None


@pytest.mark.parametrize("atomic", [False, True])
def test_an_operation_says_so_too(db, atomic):
    @operation(name="charge", atomic=atomic, max_retries=0)
    def charge():
        Group.objects.create(name="charged")
        return object()

    charge.enqueue()
    assert bool(only_letter().function_finished) == writes_have_stayed() == (not atomic)


def is_replayed(letter, *options):
    command("replay", letter.pk, *options)
    advance(ReplayRun.objects.latest("pk"), 3)
    letter.refresh_from_db()
    return letter.state == "replayed"


@pytest.mark.quick
@pytest.mark.parametrize(
    ("options", "is_safe"),
    [({}, False), ({"acks_late": True}, False), ({"sekali": {"rerun_lost": True}}, True)],
)
def test_a_finished_function_is_replayed_only_by_force_or_if_it_is_safe(tasks, options, is_safe):
    declare(tasks.app, lambda: {object()}, **options).delay()
    letter = only_letter()
    assert is_replayed(letter) == is_safe
    assert is_safe or is_replayed(letter, "--force")


def test_an_atomic_task_that_has_committed_its_failure_is_replayed_only_by_force(tasks):
    def book(self):
        Group.objects.create(name="charged")
        self.update_state(state="FAILURE", meta={"exc_type": "ValueError", "exc_message": ["No"]})
        raise Ignore

    declare(tasks.app, book, bind=True, sekali={"atomic": True}).delay()
    letter = only_letter()
    assert (writes_have_stayed(), is_replayed(letter)) == (True, False)
    assert is_replayed(letter, "--force")


def test_the_preview_names_a_letter_that_its_sample_has_missed(tasks):
    declare(tasks.app, lambda: {object()}).delay()
    letter, tasks.broken = only_letter(), {"a"}
    for _ in range(3):
        tasks.part.delay("a")
    testing.drain(raise_errors=False)
    with mock.patch.object(run_preview, "EXAMINED", 1):
        assert f"had finished for dead letter {letter.pk}," in command(
            "replay", "--all", "--dry-run"
        )


def test_the_preview_of_a_discard_names_what_will_not_go_on(tasks, chief):
    tasks.broken = set("abc")
    chord(tasks.parts("a"), tasks.body.s()).delay()
    (tasks.part.si("b") | tasks.body.s()).delay()
    tasks.part.apply_async(["c"], link_error=tasks.errback.s())
    testing.drain(skip_waits=True, raise_errors=False)
    part, step, single = DeadLetter.objects.order_by("operation__seq")
    for letter, expected in ((part, [True, False]), (step, [False, True]), (single, [False] * 2)):
        for text in (
            command("discard", letter.pk, "--dry-run", "--reason=test"),
            read(chief, f"{LETTERS}decide/?action=discard&id={letter.pk}"),
        ):
            assert ["body does not run" in text, "does not send them" in text] == expected
