"""A task whose name must be stored with a hash is shown and found under its declared name."""

import shlex

import pytest
from django.utils.html import strip_tags

from operations import testing
from operations.formats import celery_kinds
from operations.models import KindControl, Operation, Pause
from operations.operators.diagnostics.doctor import causes
from operations.store.controls import pauses
from tests.lab import durable as tasks
from tests.lab.accepting import operator
from tests.lab.durable.bulk_runs import command
from tests.lab.staff import chief, staff
from tests.operations.admin.hidden_text.crawler import crawl

__all__ = ["chief", "staff"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks", "_calls")]
NAME = "Import from CSV"
#: Earlier releases store this name too, so it must never change.
STORED = "Import_from_CSV~7f2c9993b9b9"


@pytest.fixture
def _calls(durable_app, monkeypatch):
    """One dead call of the task, and one that waits."""

    def load():
        raise ValueError("A row has no title.")

    monkeypatch.setattr(celery_kinds, "declared", {})
    load = tasks.declare(durable_app, load, name=NAME)
    load.delay(), testing.drain(raise_errors=False), load.delay()


@pytest.mark.parametrize(
    "line",
    [
        "calls list",
        "calls list 'Import from CSV' --state dead",
        "calls list '* CSV'",
        f"calls list {STORED}",
        "calls bulk-cancel 'Import from CSV'",
        "dead-letters causes",
        "dead-letters list --task 'Import from CSV'",
        "dead-letters replay --task 'Import from CSV' --dry-run",
        "tasks list",
        "tasks pause 'Import from CSV' --reason=r",
        "tasks limit 'Import from CSV' --rate=1 --reason=r",
    ],
)
def test_commands_take_and_show_the_declared_name(line):
    output = command(*shlex.split(line))
    assert NAME in output
    assert STORED not in output


def test_no_page_shows_the_stored_name(chief):
    pauses.pause(operator(), "The supplier is down.", kinds=[NAME])
    pages = {address: strip_tags(page) for address, page in crawl(chief) if "/admin/" in address}
    assert sum(NAME in text for text in pages.values()) > 10
    assert [address for address, text in pages.items() if STORED in text] == []


@pytest.mark.parametrize("page", ["operation", "deadletter", "lettergroup"])
def test_the_admins_search_takes_the_declared_name(chief, page):
    found = chief.get(f"/admin/operations/{page}/", {"q": NAME}, follow=True)
    assert found.context["cl"].result_list


@pytest.mark.parametrize("paused_as", [NAME, STORED, f"celery:{STORED}"])
@pytest.mark.parametrize("resumed_as", [NAME, STORED])
def test_what_is_stored_keeps_the_name_with_the_hash(paused_as, resumed_as):
    assert {row.kind for row in Operation.objects.all()} == {f"celery:{STORED}"}
    assert STORED in next(causes.check_causes()).subject
    command("tasks", "pause", paused_as, "--reason=r")
    assert Pause.objects.get().patterns == [STORED]
    command("tasks", "resume", resumed_as, "--reason=r")
    assert not KindControl.objects.filter(paused=True)


@pytest.mark.parametrize("patterns", [[NAME], ["* CSV"], [NAME, "queue*"], ["queue cleanup"]])
def test_the_name_of_a_pause_leads_back_to_it(durable_app, patterns):
    tasks.declare(durable_app, lambda: None, name="queue cleanup").delay()
    assert pauses.pause(operator(), "The supplier is down.", kinds=patterns)
    name = pauses.name_of(Pause.objects.get())
    assert pauses.in_force(pauses.patterns_in(name))
    command(*shlex.split(pauses.resume_command(name))[2:])
    assert not KindControl.objects.filter(paused=True)
