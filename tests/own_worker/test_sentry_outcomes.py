"""Sentry hears of the exceptions that make a dead letter, and not of waits and refusals."""

import pytest

from tests.lab.receiver import receiver
from tests.lab.waiting import wait_until

# Sentry patches Celery before the worker is imported.
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cold_starts")]

TASKS = """
import sentry_sdk
from celery import shared_task
from operations import NotReady, Refused

waited = set()

def end(how):
    if how == "captured":
        sentry_sdk.capture_exception(Refused(how))
    elif how == "bug":
        raise ValueError(how)
    elif how in ("refused", "gave_up"):
        raise Refused(how)
    elif how == "too_long" or how not in waited:
        waited.add(how)
        raise NotReady(1.5, how)

@shared_task
def plain_end(how):
    end(how)

@shared_task(sekali={"atomic": True}, autoretry_for=(Exception,))
def atomic_end(how):
    end(how)

@shared_task(autoretry_for=(Refused,), max_retries=0)
def retried_end(how):
    end(how)

def call_each_end():
    for how in ("waits", "refused", "captured", "bug", "too_long"):
        plain_end.delay(how)
    atomic_end.delay("refused")
    retried_end.delay("gave_up")
"""
UNGUARDED = """
from contextlib import nullcontext
from operations.celery.child import tracing
tracing._skipping_expected_errors = lambda _: nullcontext()
"""
ALWAYS = ["bug", "captured", "gave_up", "too_long"]
EXPECTED = ["refused", "refused", "too_long", "waits"]


@pytest.mark.parametrize(
    ("more", "reported"), [("", ALWAYS), (UNGUARDED, ALWAYS + EXPECTED)], ids=["guarded", "control"]
)
def test_sentry_gets_no_event_for_a_wait_or_a_refusal(new_shop, lab, more, reported):
    with receiver(lab.port()) as sentry:
        shop = new_shop("durable", ADD_ONS="sentry", SENTRY_DSN=sentry.env["SENTRY_DSN"])
        shop.env |= {"SEKALI_DEFER_LIMIT": "1"}
        shop.project.append("shop/tasks.py", TASKS + more)
        worker = shop.worker("-P solo")
        shop.evaluate("shop.tasks", "call_each_end()")
        shop.wait_until_settled()
        wait_until(lambda: len(errors(sentry)) >= len(reported))
        worker.terminate()
    assert sorted(errors(sentry)) == sorted(reported)


def errors(sentry):
    events = [each for each in sentry.sentry_items("event") if "exception" in each]
    texts = [each["exception"]["values"][-1]["value"] for each in events]
    return [how for text in texts for how in {*ALWAYS, *EXPECTED} if how in text]


LOST = """
import os, signal, time
from celery import shared_task

@shared_task(sekali={"rerun_lost": False})
def lose(how):
    os.kill(*((os.getpid(), signal.SIGKILL) if how == "child" else (os.getppid(), signal.SIGQUIT)))
    time.sleep(300)
"""


def test_sentry_gets_one_event_for_each_call_that_dies_with_its_worker(new_shop, lab):
    with receiver(lab.port()) as sentry:
        shop = new_shop("durable", ADD_ONS="sentry", SENTRY_DSN=sentry.env["SENTRY_DSN"])
        shop.project.append("shop/tasks.py", LOST)
        worker = shop.worker("-c 1")
        for how in ("child", "child", "cold shutdown"):
            shop.evaluate("shop.tasks", f"lose.delay({how!r}).id")
            shop.wait_until_settled()
        wait_until(lambda: sum("exception" in each for each in sentry.sentry_items("event")) >= 3)
        worker.terminate()
    events = [each for each in sentry.sentry_items("event") if "exception" in each]
    assert [each["exception"]["values"][-1]["type"] for each in events] == ["WorkerLost"] * 3
    assert len({each["extra"]["operation_id"] for each in events}) == 3
    assert [each.get("transaction") for each in events] == [None] * 3


LOST_OPERATION = """
import os, signal
from operations import operation

@operation
def lose():
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_the_event_for_a_lost_operation_is_not_named_after_a_statement(new_shop, lab):
    with receiver(lab.port()) as sentry:
        shop = new_shop("durable", ADD_ONS="sentry", SENTRY_DSN=sentry.env["SENTRY_DSN"])
        shop.project.append("shop/tasks.py", LOST_OPERATION)
        worker = shop.worker("-c 1")
        shop.evaluate("shop.tasks", "str(lose.enqueue().id)")
        wait_until(lambda: any("exception" in each for each in sentry.sentry_items("event")))
        worker.terminate()
    (event,) = [each for each in sentry.sentry_items("event") if "exception" in each]
    assert event["exception"]["values"][-1]["type"] == "WorkerLost"
    assert event.get("transaction") is None


INVITE = """
import logging
import sentry_sdk
from celery import shared_task

@shared_task(sekali={"personal": ["address"]})
def invite(team, address, link_secret):
    logging.getLogger("shop").warning("Inviting %s", address)
    sentry_sdk.capture_message("Inviting")
    raise ValueError(f"{team} cannot send {link_secret} to {address}")
"""


def test_sentry_gets_no_personal_or_secret_argument(new_shop, lab):
    with receiver(lab.port()) as sentry:
        shop = new_shop("durable", ADD_ONS="sentry", SENTRY_DSN=sentry.env["SENTRY_DSN"])
        shop.project.append("shop/tasks.py", INVITE)
        worker = shop.worker("-P solo")
        shop.evaluate("shop.tasks", "invite.delay('Rovers', 'zoe@example.com', 'Harbour').id")
        wait_until(lambda: len(sentry.sentry_items("event")) >= 2)
        worker.terminate()
    message, error, *_ = events = sentry.sentry_items("event")
    assert error["exception"]["values"][-1]["value"] == "Rovers cannot send [hidden] to [hidden]"
    assert "fingerprint" not in error
    frame = message["threads"]["values"][0]["stacktrace"]["frames"][-1]
    assert (frame["function"], frame["vars"]["team"]) == ("invite", "'Rovers'")
    assert ("zoe@" in str(events), "Harbour" in str(events)) == (False, False)


WITH_LOGS = """
from sentry_sdk.integrations.logging import LoggingIntegration

def print_log(log, _):
    with open(LOGS, "a") as file:
        print(log, file=file)

sentry_sdk.init(
    sentry_sdk.get_client().dsn, integrations=[LoggingIntegration()], before_send_log=print_log
)

@shared_task(sekali={"personal": ["address"]})
def greet(address, link_secret):
    logging.getLogger("shop").warning("Greeting somebody")
    if link_secret:
        raise ValueError(f"Cannot send {link_secret} to {address}")
"""


def test_sentry_logs_get_the_projects_lines_but_no_hidden_argument(new_shop, lab, tmp_path):
    (logs := tmp_path / "logs").touch()
    with receiver(lab.port()) as sentry:
        shop = new_shop("durable", ADD_ONS="sentry", SENTRY_DSN=sentry.env["SENTRY_DSN"])
        shop.project.append("shop/tasks.py", f"{INVITE}\nLOGS = {str(logs)!r}{WITH_LOGS}")
        worker = shop.worker("-P solo -l info")
        calls = "[greet.delay('zoe@example.com', each).id for each in ('Harbour', '', '')]"
        shop.evaluate("shop.tasks", calls)
        wait_until(lambda: logs.read_text().count("Greeting somebody") == 3)
        worker.terminate()
    assert [
        line for line in logs.read_text().splitlines() if "zoe@" in line or "Harbour" in line
    ] == []


OUTSIDE_ATTEMPTS = """
import signal, time
from celery import Celery
from sentry_sdk.integrations.logging import LoggingIntegration

sentry_sdk.init(
    sentry_sdk.get_client().dsn, integrations=[LoggingIntegration(event_level=logging.ERROR)]
)

@shared_task(sekali={"personal": ["address"]}, time_limit=1)
def hangs(address):
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    time.sleep(300)

def call_both(team, address, secret):
    other = Celery(broker=invite.app.conf.broker_url, set_as_current=False)
    other.send_task(invite.name, [team, address, secret])
    hangs.delay(address)
"""


def test_sentry_gets_no_hidden_argument_of_a_plain_message_or_from_the_main_process(new_shop, lab):
    def errors():
        events = [each for each in sentry.sentry_items("event") if "exception" in each]
        last = (each["exception"]["values"][-1] for each in events)
        return {each["type"]: each["value"] for each in last}

    with receiver(lab.port()) as sentry:
        shop = new_shop("durable", ADD_ONS="sentry", SENTRY_DSN=sentry.env["SENTRY_DSN"])
        shop.project.append("shop/tasks.py", INVITE + OUTSIDE_ATTEMPTS)
        worker = shop.worker("-c 1 -l info")
        shop.evaluate("shop.tasks", "call_both('Rovers', 'zoe@example.com', 'Harbour')")
        wait_until(lambda: {"ValueError", "WorkerLost"} <= errors().keys())
        wait_until(lambda: "Hard time limit" in str(sentry.sentry_items("event")))
        worker.terminate()
    events = str(sentry.sentry_items("event"))
    assert errors()["ValueError"] == "Rovers cannot send [hidden] to [hidden]"
    assert ("zoe@" in events, "Harbour" in events) == (False, False)
