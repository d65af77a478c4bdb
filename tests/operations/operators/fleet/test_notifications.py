"""``SEKALI_NOTIFY``: one message when a problem begins, and one when it ends."""

import json
import socket
import sys
import threading
from datetime import timedelta
from io import StringIO
from unittest import mock

import pytest
import requests
from django.core import checks
from django.core.mail.backends import locmem
from django.core.management import CommandError, call_command
from django.db.models.functions import Now

from operations import Dependency, operation
from operations.models import DeadLetter, KindControl, Node, Operation
from operations.models.node import Notice
from operations.models.receipt import Receipt
from operations.operators.diagnostics import receivers
from operations.operators.diagnostics.doctor import examination, examine
from operations.operators.diagnostics.notifications import rounds
from operations.operators.diagnostics.receivers import Receiver
from operations.store.accepting import deployments
from operations.store.controls import workers
from operations.store.ended import dead_letters
from sekali import env
from tests.lab.nodes import add_node
from tests.lab.receiver import receiver
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.dependencies import breaker_calls
from tests.operations.operators.dead_letters.dead import die, failure, succeed
from tests.operations.operators.fleet.notifying import (
    _healthy_project,
    dispatchers_round,
    fail,
    join,
    let_time_pass,
    notify,
    subjects,
)
from tests.operations.store.steps import claim

__all__ = ["_healthy_project"]

pytestmark = pytest.mark.slow

EARLIER = Now() - timedelta(minutes=10)


def repair(letter):
    assert dead_letters.replay(letter.pk, by=None)
    succeed(letter.operation_id, letter.kind)


@pytest.mark.quick
def test_a_problem_is_told_once_when_it_has_lasted_and_once_when_it_is_over(mail_task, mailoutbox):
    mail_task.apply_async(queue="reports")
    dispatchers_round()
    assert not mailoutbox
    Notice.objects.update(began_at=EARLIER)
    dispatchers_round()
    notify()
    (began,) = mailoutbox
    assert began.subject == "Sekali: No worker consumes the queue reports"
    assert began.body.endswith("https://shop.example.com/admin/operations/queue/")

    add_node("reports@host", queues=["reports"])
    dispatchers_round()
    assert len(mailoutbox) == 1
    Notice.objects.update(ended_at=EARLIER)
    dispatchers_round()
    notify()
    assert [each.subject for each in mailoutbox[1:]] == [began.subject.replace(":", ": Resolved:")]
    assert not Notice.objects.exists()


def test_an_open_breaker_is_told_after_a_minute_and_when_it_closes(locks, mailoutbox):
    bank = Dependency("bank", connect_timeout=1, total_timeout=2, breaker=breaker_calls.PATIENT)
    breaker_calls.fail(bank, 5)
    dispatchers_round()
    assert not mailoutbox
    let_time_pass(60)
    dispatchers_round()
    with locks.client() as client:  # half-open is the same problem
        client.hset("sekali:dependency:bank", "open_until", 1)
    notify()
    (began,) = mailoutbox
    assert began.body.endswith("/admin/operations/service/")
    assert breaker_calls.succeed(bank)
    notify()
    problem = "The circuit breaker of bank is open"
    assert subjects(mailoutbox) == [problem, f"Resolved: {problem}"]


def test_a_breaker_that_redis_forgets_is_resolved_only_by_a_response(locks, mailoutbox):
    bank = Dependency("bank", connect_timeout=1, total_timeout=2, breaker=breaker_calls.PATIENT)
    breaker_calls.fail(bank, 5)
    notify()
    with locks.client() as client:
        assert client.delete("sekali:dependency:bank")
    notify()
    breaker_calls.fail(bank)
    notify()
    problem = "The circuit breaker of bank is open"
    assert subjects(mailoutbox) == [problem]
    assert breaker_calls.succeed(bank)
    notify()
    assert subjects(mailoutbox) == [problem, f"Resolved: {problem}"]


def test_2000_failures_of_three_causes_give_three_messages(mail_task, mailoutbox):
    for cause in range(3):
        fail(mail_task, cause)
        notify()
    letters = list(DeadLetter.objects.values())
    more = (letters[n % 3] | {"id": None, "operation_id": None} for n in range(1997))
    DeadLetter.objects.bulk_create(DeadLetter(**fields) for fields in more)
    notify()
    assert len(mailoutbox) == len({mail.subject for mail in mailoutbox}) == 3
    for cause, mail in enumerate(mailoutbox):
        assert "RuntimeError in shop.mail" in mail.subject
        assert f"/lettergroup/{cause:0<64}/change/" in mail.body
        assert "4111-1111" not in mail.subject + mail.body


def test_an_error_whose_message_always_differs_floods_nobody(mail_task, mailoutbox):
    for cause in range(8):
        fail(mail_task, cause)
    notify()
    fail(mail_task, 9)
    notify()
    assert [mail.subject for mail in mailoutbox] == ["Sekali: 6 problems"]


def test_replaying_the_letters_of_one_bug_announces_no_new_problem(mail_task, mailoutbox):
    letters = [fail(mail_task, f"{cause}x") for cause in range(12)]
    notify()
    for some in (letters[:3], letters[3:8], letters[8:11]):
        for letter in some:
            repair(letter)
        notify()
    began, *ended = subjects(mailoutbox)
    assert began == "6 problems"
    assert [each.startswith("Resolved") and "(cause " in each for each in ended] == [True] * 5
    repair(letters[11])
    notify()
    assert "further messages" in mailoutbox[6].subject
    repair(fail(mail_task, "new"))
    fail(mail_task, "new")
    notify()
    assert "(cause new" in mailoutbox[7].subject


@pytest.mark.parametrize("others", [0, 5])
def test_a_cause_lasts_until_its_replayed_calls_have_ended(mail_task, mailoutbox, others):
    for cause in range(others):
        fail(mail_task, cause)
    letter = fail(mail_task, 7)
    notify()
    assert dead_letters.replay(letter.pk, by=None)
    notify()
    letter = die(letter.operation_id, letter.kind, failure(letter.signature))
    notify()
    assert len(mailoutbox) == 1
    repair(letter)
    notify()
    assert ["Resolved" in each for each in subjects(mailoutbox)] == [False, True]


def test_one_cause_is_a_problem_of_its_own_in_each_task(mail_task, mailoutbox):
    @mail_task.app.task(name="shop.mail2", shared=False)
    def other(*_):
        pass

    first = fail(mail_task, 1)
    notify()
    fail(other, 1)
    fail(other, 1)
    notify()
    repair(first)
    notify()
    assert [each.partition(" dead")[0] for each in subjects(mailoutbox)] == [
        "RuntimeError in shop.mail has left 1",
        "RuntimeError in shop.mail2 has left 2",
        "Resolved: RuntimeError in shop.mail has left 1",
    ]


def test_a_cause_that_the_last_release_has_told_of_goes_on(mail_task, mailoutbox):
    letter = fail(mail_task, 1)
    notify()
    Notice.objects.update(subject=letter.signature)
    notify()
    assert len(mailoutbox) == 1
    repair(letter)
    notify()
    assert len(mailoutbox) == 2


def waited(minutes):
    Operation.objects.update(not_before=Now() - timedelta(minutes=minutes))
    assert notify() == []


@pytest.mark.release
def test_a_queue_that_falls_behind_is_one_problem_until_it_has_caught_up(mailoutbox):
    waited(10)
    assert not mailoutbox
    for minutes in (60, 10, 60):
        waited(minutes)
    assert subjects(mailoutbox) == ["The queue celery has fallen behind"]
    for queue in ("other", "celery"):
        Node.objects.update(queues=[queue])
        notify()
    waited(1)
    assert subjects(mailoutbox)[1:] == [
        "No worker consumes the queue celery",
        "Resolved: No worker consumes the queue celery",
        "Resolved: The queue celery has fallen behind",
    ]


@pytest.mark.parametrize("reason", ["pause", "resource", None])
def test_calls_that_wait_by_design_notify_nobody(mail_task, mailoutbox, reason):
    mail_task.delay()
    first = Operation.objects.earliest("seq")
    claim(first.pk, first.kind)
    if reason == "pause":
        until = Now() + timedelta(hours=1)
        KindControl.objects.create(kind=first.kind, paused=True, paused_until=until)
    if reason == "resource":
        Operation.objects.update(resource="tenant")
    Operation.objects.exclude(state="running").update(sent_at=Now() - timedelta(hours=1))
    waited(60)
    assert len(mailoutbox) == (reason is None)


def test_cron_says_nothing_of_the_seconds_between_two_workers(mailoutbox, monkeypatch):
    def start_a_worker(seconds):
        let_time_pass(seconds)
        Node.objects.update(stopped=False)

    monkeypatch.setattr(rounds, "sleep", start_a_worker)
    for _ in range(2):
        Node.objects.update(stopped=True)
        notify()
        assert Notice.objects.exists()
        let_time_pass(300)
    assert not mailoutbox


def test_a_silent_mail_server_gets_a_time_out_with_mailers(mail_task, settings, monkeypatch):
    monkeypatch.setattr(receivers, "MAIL_TIMEOUT", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        host, port = silent.getsockname()
        settings.MAILERS = {"default": {"OPTIONS": {"host": host, "port": port}}}
        fail(mail_task, 1)
        (failed,) = notify()
    assert "timed out" in failed


@pytest.fixture
def posted(monkeypatch):
    """The requests that Apprise would send. None of them leaves the process."""
    sent = []

    def accept(_, request, **__):
        sent.append((request.url, json.loads(request.body)))
        response = requests.Response()
        response.status_code, response.request = 202 if "pagerduty" in request.url else 200, request
        response._content = json.dumps({"requestId": f"id-{len(sent)}"}).encode()
        return response

    monkeypatch.setattr(requests.Session, "send", accept)
    return sent


@pytest.mark.in_ci("pagerduty*")
@pytest.mark.new_database
@pytest.mark.filterwarnings("ignore:.imghdr. is deprecated")
@pytest.mark.parametrize(
    ("url", "key", "field", "values"),
    [
        ("opsgenie://key/#team", "alias", None, None),
        ("jira://key?priority=1", "alias", None, None),
        ("splunk://route@key", "entity_id", "message_type", ["CRITICAL", "RECOVERY"]),
        ("pagerduty://route@key", "dedup_key", "event_action", ["trigger", "resolve"]),
    ],
)
def test_each_problem_opens_and_closes_its_own_alert(
    mail_task, settings, posted, url, key, field, values
):
    settings.SEKALI_NOTIFY = [url]
    letters = [fail(mail_task, cause) for cause in range(6)]
    assert notify() == []
    assert len({body[key] for _, body in posted}) == len(posted) == 6
    repair(letters[1])
    assert notify() == []
    if field:
        *opened, closing = (body for _, body in posted)
        (opening,) = (body for body in opened if "(cause 1" in str(body))
        assert ([opening[field], closing[field]], opening[key]) == (values, closing[key])
    # Apprise cannot close the other services' alerts, and the end must not open another.
    assert (len(posted), Notice.objects.count()) == (7 if field else 6, 5)


def test_processes_that_spell_their_broker_differently_tell_once(
    mail_task, mailoutbox, settings, monkeypatch
):
    monkeypatch.setattr(deployments, "_synonyms", [])
    fail(mail_task, 1)
    Operation.objects.update(deployment=None)
    Node.objects.update(deployment="")
    Receipt.objects.create(receiver="by name", deployment="by number", line="", sent_at=Now())
    for name, count in [("by number", 1), ("by name", 1), ("another service", 2)]:
        settings.SEKALI_DEPLOYMENT = name
        notify()
        assert len(mailoutbox) == count


def test_a_spelling_that_is_learnt_later_repeats_no_message(
    mail_task, mailoutbox, settings, monkeypatch
):
    monkeypatch.setattr(deployments, "_synonyms", [])
    settings.SEKALI_DEPLOYMENT = "by number"
    letter = fail(mail_task, 1)
    Operation.objects.update(deployment=None)
    Node.objects.update(deployment="")
    notify()
    Receipt.objects.create(receiver="by number", deployment="by name", line="", sent_at=Now())
    notify()
    assert len(mailoutbox) == 1
    repair(letter)
    notify()
    assert ["Resolved" in each.subject for each in mailoutbox] == [False, True]


def test_a_check_that_fails_ends_no_problem(mail_task, mailoutbox, monkeypatch):
    fail(mail_task, 1)
    notify()
    monkeypatch.setitem(examination.CHECKS, "causes", examination.Check(lambda: 1 / 0))
    notify()
    assert len(mailoutbox) == 1


@pytest.mark.release
@pytest.mark.usefixtures("locks")
def test_a_missing_sekali_worker_keeps_only_the_problems_of_its_queues_open():
    @operation("count", queue="counting")
    def count() -> None:
        pass

    def problems():
        notify()
        return set(Notice.objects.filter(source="workers").values_list("subject", flat=True))

    Node.objects.update(stopped=True)
    other = workers.Worker("other", Node.Role.SEKALI_WORKER, queues=("other",))
    with mock.patch.object(workers, "running", return_value=[other]):
        assert problems() == {"celery_worker", "queue counting"}
    Node.objects.update(stopped=False)
    assert problems() == {"sekali_worker", "queue counting"}


def test_a_slow_receiver_holds_up_nothing_and_hears_once(
    mail_task, mailoutbox, settings, monkeypatch
):
    settings.SEKALI_NOTIFY = ["slow@example.com", "ops@example.com"]
    responds, send = threading.Event(), locmem.EmailBackend.send_messages

    def send_slowly(backend, messages):
        if messages[0].to == ["slow@example.com"]:
            responds.wait(PATIENCE)
        return send(backend, messages)

    monkeypatch.setattr(locmem.EmailBackend, "send_messages", send_slowly)
    fail(mail_task, 1)
    rounds.start()
    wait_until(lambda: mailoutbox)
    notify()  # as another process would
    responds.set()
    join("sekali-doctor")
    join("sekali-receiver")
    assert [mail.to for mail in mailoutbox] == [["ops@example.com"], ["slow@example.com"]]


@pytest.mark.new_database
@pytest.mark.filterwarnings("ignore:.imghdr. is deprecated")  # which Apprise imports
def test_a_url_that_was_down_hears_later_and_its_secret_shows_nowhere(
    mail_task, mailoutbox, settings, lab, caplog
):
    port = lab.port()
    settings.SEKALI_NOTIFY = [f"json://127.0.0.1:{port}/s3cr3tpath", "ops@example.com"]
    mail_task.apply_async(queue="<!channel>\nBcc: x@example.com")
    (failed,) = notify()
    Notice.objects.update(began_at=EARLIER)
    (finding,) = dict(examine(["notifications"]))["notifications"]
    assert "receiver 1 (json://)" in finding.problem
    call_command("settings", stdout=(output := StringIO()))
    shown = [failed, finding, caplog.text, output.getvalue(), list(Notice.objects.values())]
    assert "s3cr3t" not in str(shown)

    Notice.objects.update(taken_until=EARLIER)
    with receiver(port) as received:
        assert notify() == notify() == []
    ((_, body),), (mail,) = received.bodies, mailoutbox
    assert "!channel" in json.loads(body)["message"]
    assert b"<" not in body
    assert mail.message()["Bcc"] is None


@pytest.mark.parametrize(
    "markup", ["<!here>", "@everyone", "[x](y)", "https://x", "*x*", "_x_", "`x`", "&lt;", "||x||"]
)
def test_text_stays_text_in_a_chat(markup):
    text = Receiver(1, "slack://").plain(f"shop.send_mail {markup}")
    assert text.startswith("shop.send_mail ")
    assert markup not in text


def test_doctor_names_a_receiver_that_cannot_work(settings, monkeypatch):
    monkeypatch.setitem(sys.modules, "apprise", None)
    settings.SEKALI_NOTIFY = ["ops@example.com", "ops", "slack://a/b/c"]
    typo, url = dict(examine(["notifications"]))["notifications"]
    assert "receiver 2 (mail): it is neither" in typo.problem
    assert "sekali[notify]" in url.problem


@pytest.mark.parametrize(
    ("value", "wrong"),
    [
        ("a@example.com, b@example.com slack://a/s3cr3t", []),
        ("a@example.com; b@example.com", [1]),
        ("a@example.com;slack://a/s3cr3t", [1]),
        (["a@example.com", "b@example.com, c@example.com", "ops"], [2, 3]),
    ],
)
def test_a_check_names_each_entry_that_is_no_address(settings, value, wrong):
    settings.SEKALI_NOTIFY = value
    found = [each for each in checks.run_checks(tags=["operations"]) if "NOTIFY" in each.msg]
    why = "it is neither a mail address nor a URL"
    assert [(each.id, each.msg) for each in found] == [
        ("operations.W019", f"SEKALI_NOTIFY cannot notify receiver {number} (mail): {why}.")
        for number in wrong
    ]


def test_a_receiver_is_not_blamed_for_a_message_that_is_no_longer_owed(mail_task):
    fail(mail_task, 1)
    notify()
    Notice.objects.update(began_at=EARLIER, ended_at=EARLIER, taken_until=EARLIER)
    assert dict(examine(["notifications"]))["notifications"]
    notify()  # finds the problem again
    assert not dict(examine(["notifications"]))["notifications"]


def test_a_url_in_the_environment_may_hold_commas():
    parts = ["a@b.de", "c@d.de", "x://t?to=1,2", "y://u", "e@f.de"]
    assert env.addresses.parse("{},{} {},{}, {}".format(*parts)) == parts


@pytest.mark.new_database
@pytest.mark.usefixtures("locks", "cache_server")
def test_cron_reports_that_all_workers_are_gone(mailoutbox, settings):
    Operation.objects.all().delete()
    Node.objects.update(stopped=True)
    for _ in range(2):
        with pytest.raises(SystemExit):
            call_command("doctor", "--notify")
    (mail,) = mailoutbox
    assert "No Celery worker is running" in mail.subject
    settings.SEKALI_NOTIFY = []
    with pytest.raises(CommandError, match="SEKALI_NOTIFY"):
        call_command("doctor", "--notify")


@pytest.mark.in_ci("dispatchers_round")
@pytest.mark.parametrize("tell", [dispatchers_round, notify])
def test_a_broker_that_is_down_is_told_instead_of_its_workers(broker, mailoutbox, tell):
    def told():
        mailoutbox.clear()
        tell()
        let_time_pass(600)
        tell()
        return subjects(mailoutbox)

    queues = Node.objects.get().queues
    broker.kill()
    Node.objects.update(queues=[])
    assert told() == ["The broker does not respond"]
    Node.objects.update(queues=queues)
    assert told() == []
    broker.start()
    assert told() == ["Resolved: The broker does not respond"]

    Node.objects.update(queues=[])
    assert told()[0].startswith("No Celery worker is running")
    broker.kill()
    assert told() == ["The broker does not respond"]  # and the worker's problem is not resolved


def test_a_dispatcher_asks_no_broker_while_the_workers_consume(broker):
    broker.kill()
    dispatchers_round()
    assert not Notice.objects.exists()
