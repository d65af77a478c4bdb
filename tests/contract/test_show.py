"""``sekali calls show`` and ``sekali dead-letters show`` write for a person."""

import json
import logging
import re

import pytest
from django.core.management import CommandError

from operations import Refused, current_claim
from operations.models import DeadLetter
from operations.running.attempts import stored_log
from operations.store.ended import dead_letters
from tests.contract import feature
from tests.contract.job_declarations import create, with_steps
from tests.lab.commands import sekali
from tests.operations.operators.requests.rows import stored

pytestmark = pytest.mark.slow

DEAD = "Retries and dead letters"


def follow(text):
    """Run the last command that the text advises."""
    return sekali(re.findall(r"manage\.py sekali (.*)", text)[-1])


def fail_after_a_step(jobs, error):
    @with_steps(jobs)
    def ship(order, password):
        current_claim().step("reserve", create, "a")
        raise error

    return jobs.attempt(jobs.call(ship, order=7, password="open" + "-sesame"))


def kill(jobs):
    row = fail_after_a_step(jobs, ConnectionError("No carrier\x1b[2J"))
    jobs.skip_wait()
    jobs.work()
    return row, DeadLetter.objects.get()


@feature(DEAD)
@pytest.mark.quick
def test_a_dead_call_leads_to_its_letter_and_to_a_replay(jobs):
    row, letter = kill(jobs)
    stored("order-7", calls=[row.pk])
    of_call = sekali(f"calls show {row.pk}")
    of_letter = follow(of_call)
    assert of_call.startswith("contract.ship: dead after 2 attempts\nConnectionError: No carrier")
    assert of_letter.startswith(f"Dead letter {letter.pk}: open\nConnectionError: No carrier")
    for text in (of_call, of_letter):
        assert "order=7" in text
        assert "Idempotency key  order-7\n" in text
        assert "1 finished, the last: reserve\n" in text
        assert "open-sesame" not in text
        assert "\x1b" not in text
    assert follow(of_letter).startswith("1 match")
    assert "open-sesame" in sekali(f"dead-letters show {letter.pk} --sensitive")
    as_json = sekali(f"dead-letters show {letter.pk} --json")
    assert '"request_idempotency_key": "order-7"' in as_json


@feature(DEAD)
def test_a_finished_function_is_named_first_and_no_replay_is_advised(jobs):
    _, letter = kill(jobs)
    DeadLetter.objects.update(function_finished=True)
    lines = sekali(f"dead-letters show {letter.pk}").splitlines()
    assert "finished" in lines[1]
    assert "dead-letters discard" in lines[-1]
    assert follow(lines[-1]).startswith("1 match")


@feature(DEAD)
def test_an_edited_letter_has_its_first_arguments_without_secrets(jobs):
    row, letter = kill(jobs)
    DeadLetter.objects.update(replaced_payload=row.payload)
    text = sekali(f"dead-letters show {letter.pk}")
    assert "Earlier input order=7" in " ".join(text.split())
    assert "open-sesame" not in text


@feature(DEAD)
def test_a_letter_without_a_call_is_shown(jobs):
    _, letter = kill(jobs)
    DeadLetter.objects.update(operation=None, body=b"unreadable")
    assert "unreadable" not in sekali(f"dead-letters show {letter.pk}")
    assert "unreadable" in sekali(f"dead-letters show {letter.pk} --sensitive")


@feature(DEAD)
def test_a_retrying_call_begins_with_its_error_and_its_wait(jobs):
    row = fail_after_a_step(jobs, ConnectionError("No carrier"))
    text = sekali(f"calls show {row.pk}")
    assert "pending after 1 attempt\nConnectionError: No carrier\nit waits: " in text
    assert "is due now" in follow(text)


@feature(DEAD)
def test_a_refused_call_begins_with_its_reason(jobs):
    row = fail_after_a_step(jobs, Refused("sold_out", "No pens are left."))
    text = sekali(f"calls show {row.pk}")
    assert "refused after 1 attempt\nsold_out: No pens are left.\n" in text
    with pytest.raises(CommandError, match="It has finished steps"):
        follow(text)
    assert "It runs again" in follow(text.replace(" --reason", " --force --reason"))


@feature(DEAD)
def test_the_log_of_a_replay_continues_the_numbers(jobs, monkeypatch):
    logger = logging.getLogger("shop")
    monkeypatch.setattr(logger, "handlers", [stored_log._collector])

    @with_steps(jobs)
    def ship():
        logger.warning("packing")
        raise ConnectionError

    row = jobs.attempt(jobs.call(ship))
    jobs.skip_wait()
    jobs.work()
    assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
    jobs.work()
    assert re.findall(r"Log of attempt (\d)", sekali(f"calls show {row.pk}")) == ["1", "2", "3"]
    (report,) = json.loads(sekali(f"calls show {row.pk} --json"))
    assert [log["attempt"] for log in report["logs"]] == [1, 2, 1]
