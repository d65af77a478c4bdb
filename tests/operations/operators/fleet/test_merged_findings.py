"""People see each problem once, with a way to its calls and a command that they can paste."""

import json
import re
import shlex
import sys
from datetime import timedelta
from html import unescape
from io import StringIO
from types import ModuleType

import pytest
from celery.app.utils import find_app
from django.core.management import call_command
from django.db.models.functions import Now

from operations import operation, testing
from operations.models import Attempt, BrokerMark, Operation
from operations.operators.diagnostics import command_lines
from operations.operators.diagnostics.doctor import examine
from operations.operators.diagnostics.notifications import wording
from operations.store.controls import pauses
from operations.store.controls.audit import Author
from tests.lab.commands import command
from tests.lab.durable import declare
from tests.lab.nodes import add_node
from tests.lab.staff import chief

__all__ = ["chief"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("mail_task", "locks", "cache_server")]
ADMIN = "/admin/operations/"


@pytest.fixture
def worker(mail_task):
    later = Now() + timedelta(hours=1)
    add_node(silent_for=-3600)
    BrokerMark.objects.create(number=0, confirmed_at=later)


def shown(chief):
    return [finding for finding, _ in chief.get(f"{ADMIN}overview/").context["findings"]]


def doctor(*options):
    with pytest.raises(SystemExit, match="1"):
        call_command("doctor", *options, stdout=(output := StringIO()))
    return output.getvalue()


def listed_by(line):
    return {call["id"] for call in json.loads(command(*shlex.split(line)[1:], "--json"))}


def the_only_problem(chief, *ids):
    """The overview and ``doctor`` have one finding, and both lead to these calls."""
    (finding,) = shown(chief)
    (link,) = re.findall(r'"\.\./([^"]+)">Show the calls', chief.get(f"{ADMIN}overview/").text)
    rows = chief.get(ADMIN + unescape(link)).context["cl"].result_list
    (line,) = re.findall("Calls: (.*)", doctor())
    assert {row.task_id for row in rows} == listed_by(line) == set(ids)
    return finding


def test_missing_workers_are_one_problem_but_json_has_every_check(mail_task, chief):
    ids = [mail_task.apply_async(queue=queue).id for queue in ("celery", "reports")]
    Operation.objects.update(not_before=Now() - timedelta(hours=3))
    finding = the_only_problem(chief, *ids)
    assert "in the queue reports for 3 h" in finding.problem
    assert finding.action.endswith("worker --queues celery,reports")
    report, text = json.loads(doctor("--json")), doctor()
    for check in ("workers", "unserved queues", "dispatcher", "operations"):
        assert report[check][0].keys() == {"problem", "action", "runbook", "advice"}
    passed = sum(not found for _, found in examine())
    assert re.findall("(?m)^ok +(.*)", text) == [f"{passed} of {len(report)} checks"]


def test_advice_that_stands_for_a_problem_is_a_problem(mail_task, worker, chief):
    id = mail_task.delay().id
    Operation.objects.update(not_before=Now() - timedelta(minutes=6))
    assert not the_only_problem(chief, id).advice


def test_failures_join_their_dead_letters_only_with_the_same_error(durable_app, worker, chief):
    declare(durable_app, lambda: 1 / 0, name="shop.divide").delay()
    testing.drain(raise_errors=False)
    (problem,) = (finding.problem for finding in shown(chief))
    assert re.match(r"ZeroDivisionError in shop.divide has left 1 .* 100.0% of", problem)
    Attempt.objects.update(error_type="TimeoutError")
    assert len(shown(chief)) == 2


def test_an_error_that_a_retry_has_overcome_is_no_second_problem(durable_app, worker, chief):
    divide = declare(durable_app, lambda by: 1 / by, name="shop.divide")
    divide.delay(0), divide.delay(1)
    testing.drain(raise_errors=False)
    Attempt.objects.filter(outcome="done").update(outcome="retry", error_type="TimeoutError")
    (problem,) = (finding.problem for finding in shown(chief))
    assert re.match(r"ZeroDivisionError in shop.divide has left 1 .*% of the recent", problem)


def test_a_cause_leads_only_to_its_own_calls(durable_app, worker, chief):
    divide = declare(durable_app, lambda by: 1 / by, name="shop.divide")
    for by in (0, 0, "one"):
        divide.delay(by)
    testing.drain(raise_errors=False)
    links = re.findall(r'"\.\./([^"]+)">Show the calls', chief.get(f"{ADMIN}overview/").text)
    lists = [chief.get(ADMIN + unescape(link)).context["cl"] for link in links]
    assert [each.result_count for each in lists] == [2, 1]
    assert [len(listed_by(line)) for line in re.findall("Calls: (.*)", doctor())] == [2, 1]


def test_each_pause_is_one_problem(durable_app, worker, chief):
    for name in ("shop.ship", "blog.post"):
        declare(durable_app, lambda: None, name=name).apply_async(countdown=3600)
    for pattern in ("shop.*", "blog.*"):
        pauses.pause(Author("ada"), "A test", kinds=[pattern])
    names = sorted(sorted(re.findall(r"\w+\.\w+", each.problem)) for each in shown(chief))
    assert names == [["blog.post"], ["shop.mail", "shop.ship"]]


def test_a_pause_leads_to_the_calls_of_all_its_tasks(durable_app, mail_task, worker, chief):
    ship = declare(durable_app, lambda: None, name="shop.ship")
    ids = mail_task.delay().id, ship.delay().id
    pauses.pause(Author("ada"), "A test", kinds=["shop.*"])
    the_only_problem(chief, *ids)


def test_the_command_also_lists_operations():
    id = operation("shop.count")(lambda: None).enqueue().id
    Operation.objects.update(not_before=Now() - timedelta(hours=3))
    for _, (finding,) in examine(["unserved queues", "operations"]):
        assert listed_by(finding.calls.command) == {str(id)}


def test_a_notification_has_the_address_or_else_the_command(mail_task, settings):
    mail_task.delay()
    ((_, (finding,)),) = examine(["unserved queues"])
    assert f"{ADMIN}operation/?state=backlog&queue=celery\n" in wording.texts_of(finding)["link"]
    settings.ROOT_URLCONF = "operations.api.urls"
    assert wording.texts_of(finding)["action"].endswith(finding.calls.command)


@pytest.mark.parametrize(
    ("module", "attribute", "path"),
    [
        ("acme.celery", "app", "acme"),
        ("acme.jobs", "app", "acme.jobs"),
        ("acme.jobs", "queue", "acme.jobs:queue"),
    ],
)
def test_advice_names_the_application(durable_app, monkeypatch, chief, module, attribute, path):
    for name in (module, "acme"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    sys.modules["acme"].__path__ = ["acme"]
    setattr(sys.modules[module], attribute, durable_app)
    assert find_app(path) is durable_app
    assert f"celery -A {path} worker" in command_lines.how_to_start()
    assert f"celery -A {path} beat" in chief.get(f"{ADMIN}overview/runbook/beat.md").text
