"""People may leave out the path of a task's module."""

import pytest
from django.core.management import CommandError
from django.urls import reverse

from operations import operation, testing
from operations.models import KindControl, Operation
from operations.store.controls import kind_names
from tests.lab.commands import command
from tests.lab.durable import declare
from tests.lab.staff import chief
from tests.operations.admin.call_pages import LIST
from tests.operations.operators.dead_letters.pages import GROUPS, LETTERS

__all__ = ["chief"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
WHOLE = "shop.tasks.render_pdf"
PAUSE = "/admin/operations/kindcontrol/pause/"


@pytest.fixture
def call(durable_app):
    def fail(text=""):
        raise ValueError

    return lambda name, *args: declare(durable_app, fail, name=name).delay(*args).id


def listed(chief, **query):
    return [row.task_id for row in chief.get(LIST, query, follow=True).context["cl"].result_list]


def test_pages_and_commands_find_the_task(call, chief):
    id = call(WHOLE)
    call("shop.tasks.prerender_pdf")
    assert listed(chief, q="render_pdf") == listed(chief, kind="tasks.render_pdf") == [id]
    assert id in command("sekali", "calls", "list", "render_pdf")
    chief.post(PAUSE, {"kinds": "render_pdf", "reason": "A test"})
    assert KindControl.objects.get(paused=True).kind == f"celery:{WHOLE}"
    command("sekali", "tasks", "resume", "render_pdf", "--reason=A test")
    testing.drain(raise_errors=False)
    assert WHOLE in command("sekali", "dead-letters", "list", "--task=render_pdf")
    for page in (LETTERS, GROUPS):
        assert chief.get(page, {"kind": "render_pdf"}).context["cl"].result_count == 1
    command("sekali", "tasks", "run", "render_pdf", "--reason=A test")
    assert "Calls to cancel: 1" in command("sekali", "calls", "bulk-cancel", WHOLE)


def test_running_by_hand_from_a_filtered_list_finds_the_task(call, chief):
    call(WHOLE)
    page = reverse("admin:operations_operation_by_hand")
    assert 'name="reason"' in chief.get(page, {"kind": "render_pdf"}).text
    assert 'name="reason"' not in chief.get(page, {"kind": "pdf"}).text


@pytest.mark.parametrize(
    "line",
    [
        "sekali calls bulk-cancel TASK",
        "sekali calls bulk-cancel TASK --reason=Moved",
        "sekali calls bulk-run-again TASK --reason=Moved",
        "sekali dead-letters discard --reason=Moved --dry-run --task TASK",
        "sekali dead-letters discard --reason=Moved --task TASK",
        "sekali dead-letters replay --reason=Moved --task TASK",
    ],
)
def test_a_script_that_names_a_removed_task_acts_on_no_other_calls(call, line):
    call(WHOLE)
    with pytest.raises(CommandError, match=f"needs the whole name. Did you mean '{WHOLE}'"):
        command(*line.replace("TASK", "tasks.render_pdf").split())


def test_an_ambiguous_name_is_refused_with_the_candidates(call, chief):
    call(WHOLE)
    operation("blog.render_pdf")(lambda: None)
    choices = f"Choose from: blog.render_pdf, {WHOLE}."
    lines = (
        "sekali calls bulk-cancel",
        "sekali tasks run",
        "sekali tasks pause",
        "sekali dead-letters discard --task",
    )
    for line in lines:
        with pytest.raises(CommandError, match=choices):
            command(*line.split(), "render_pdf", "--reason=A test")
    search = chief.get(LIST, {"q": "render_pdf"}).text
    assert all(f'href="?kind={name}"' in search for name in (WHOLE, "blog.render_pdf"))
    for page in (LIST, LETTERS, GROUPS):
        response = chief.get(page, {"kind": "render_pdf"})
        assert (response.status_code, choices in response.text) == (400, True)
    assert choices in chief.post(PAUSE, {"kinds": "render_pdf", "reason": "A test"}).text


def test_whole_names_and_patterns_keep_their_meaning(call):
    call(WHOLE)
    for text in ("render_*", "*.render_pdf", "pdf", "chord", "", "\0"):
        assert kind_names.completed(text) == text
    removed = call("shop.old")
    Operation.objects.filter(pk=removed).update(kind="celery:render_pdf")
    command("sekali", "calls", "bulk-cancel", "render_pdf", "--reason=Its code is gone")
    assert Operation.objects.get(state="cancelled").task_id == removed
    operation("tasks.render_pdf")(lambda: None)
    assert kind_names.completed("tasks.render_pdf") == "tasks.render_pdf"


def test_a_search_still_finds_an_argument_and_links_to_the_task(call, chief):
    call(WHOLE)
    id = call("shop.tasks.log", "render_pdf")
    assert listed(chief, q="render_pdf") == [id]
    assert f'href="?kind={WHOLE}"' in chief.get(LIST, {"q": "render_pdf"}).text
