"""An error that a handler caught is part of its history. One that ends the attempt is retried."""

import errno
import json
from contextlib import suppress
from copy import copy
from itertools import count

import httpx
import pydantic
import pytest
from billiard.exceptions import SoftTimeLimitExceeded
from django.contrib.auth.models import Group
from django.core.exceptions import ValidationError
from django.db import IntegrityError, transaction

from operations import BadPayload, Cancelled, DependencyError, NotReady, Refused
from operations.models import DeadLetter, Step
from operations.running.attempts.caught_errors import CaughtErrors
from operations.store.running import stored_errors
from operations.testing import drain
from tests.operations.running.attempts.running import failures, row, write, written
from tests.operations.running.attempts.step_handlers import replay, start, undo

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.usefixtures("own_kinds")]


def pay(claim, how, name, errors):
    def charge(*_):
        if errors:
            raise errors.pop(0)
        return write(claim, name[:100])

    if how == "wait_for":
        return claim.wait_for(name, poll=charge)
    return getattr(claim, how)(name, charge)


def with_fallback(how, then, errors):
    def body(claim):
        try:
            paid = pay(claim, how, "card", errors)
        except ConnectionError:
            paid = pay(claim, how, "debit", [])
        then(claim)
        return paid

    return start(body)


def fail_once(error):
    errors = [error]

    def then(_claim):
        if errors:
            raise errors.pop()

    return then


@pytest.mark.parametrize("how", ["step", "call", "wait_for"])
@pytest.mark.parametrize("later", [None, RuntimeError(), NotReady(1), BadPayload()])
def test_every_later_run_takes_the_fallback(how, later):
    then = fail_once(later) if later else lambda claim: claim.sleep("pause", 1)
    handle = with_fallback(how, then, [ConnectionError()])
    drain(skip_waits=True, raise_errors=False)
    if isinstance(later, BadPayload):
        replay()
        drain()
    assert (row(handle).result, written()) == ("debit", ["debit"]), failures()


def test_without_the_stored_error_both_are_paid(monkeypatch):
    monkeypatch.setattr(CaughtErrors, "raise_stored", lambda *_: None)
    with_fallback("call", lambda claim: claim.sleep("pause", 1), [ConnectionError()])
    drain(skip_waits=True)
    assert written() == ["debit", "card"]


@pytest.mark.parametrize(("failing", "paid"), [(1, "card"), (2, "debit")])
def test_a_crash_pays_once(failing, paid):
    errors = [ConnectionError() for _ in range(failing)]
    handle = with_fallback("step", lambda claim: claim.sleep("pause", 1), errors)
    drain(skip_waits=True, crash=True)
    assert (row(handle).result, written()) == (paid, [paid])


def test_a_fallback_that_fails_is_retried_alone():
    card, debit = [ConnectionError()], [ConnectionError()]

    def body(claim):
        try:
            pay(claim, "call", "card", card)
        except ConnectionError:
            pay(claim, "call", "debit", debit)

    start(body)
    drain(skip_waits=True)
    assert written() == ["debit"]


def test_a_fenced_fallback_counts_too():
    errors, then = [ConnectionError()], fail_once(RuntimeError())

    def body(claim):
        with suppress(ConnectionError):
            pay(claim, "call", "card", errors)
        with claim.fenced():
            Group.objects.get_or_create(name="invoiced")
        then(claim)

    handle = start(body)
    drain(skip_waits=True)
    assert (row(handle).state, written()) == ("done", [])


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize(("failing", "state"), [(2, "done"), (9, "dead")])
def test_an_error_that_is_raised_again_is_retried_up_to_the_limit(wrapped, failing, state):
    errors = [DependencyError("bank") for _ in range(failing)]

    def body(claim):
        try:
            pay(claim, "step", "card", errors)
        except DependencyError as error:
            claim.step("note", write, claim, "noted")
            if wrapped:
                raise DependencyError("payments") from error
            raise

    handle = start(body, max_retries=3)
    drain(skip_waits=True, crash=state == "done", raise_errors=False)
    assert (row(handle).state, written()) == (state, ["noted", "card"][: 1 + (state == "done")])
    assert len(errors) == max(failing - 4, 0)


@pytest.mark.parametrize("ending", [DependencyError("bank"), NotReady(1), KeyError()])
def test_a_step_is_tried_again_if_the_handler_names_its_error(ending):
    errors = [ConnectionError(), ConnectionError()]

    def body(claim):
        try:
            pay(claim, "call", "card", errors)
        except ConnectionError as error:
            claim.step("tell", write, claim, "told")
            raise copy(ending) from error

    handle = start(body)
    drain(skip_waits=True)
    assert (row(handle).state, written()) == ("done", ["told", "card"]), failures()


@pytest.mark.parametrize("ending", [DependencyError("mail"), NotReady(1), KeyError()])
def test_an_error_after_the_fallback_in_the_except_block_pays_once(ending):
    errors, then = [ConnectionError()], fail_once(copy(ending))

    def body(claim):
        try:
            pay(claim, "call", "card", errors)
        except ConnectionError:
            pay(claim, "call", "debit", [])
            then(claim)

    handle = start(body)
    drain(skip_waits=True)
    assert (row(handle).state, written()) == ("done", ["debit"]), failures()


def test_the_dead_letter_names_a_skipped_step_and_corrected_code_finishes_the_call():
    errors, is_corrected = [ConnectionError()], False

    def body(claim):
        try:
            pay(claim, "call", "card", errors)
        except ConnectionError as error:
            claim.step("tell", write, claim, "told")
            raise DependencyError("bank") from (error if is_corrected else None)

    handle = start(body)
    drain(skip_waits=True, raise_errors=False)
    message = DeadLetter.objects.get().message
    for words in "skips the step 'card'", "`raise`", "from error", "retry(exc=error)":
        assert words in message
    is_corrected = True
    replay()
    drain(skip_waits=True)
    assert (row(handle).state, written()) == ("done", ["told", "card"])


def test_a_replay_calls_again_after_the_handler_gave_up():
    errors = [ConnectionError() for _ in range(5)]

    async def body(claim):
        def charge(_key):
            if errors:
                raise errors.pop()

        try:
            await claim.acall("card", charge)
        except ConnectionError as error:
            await claim.astep("tell", write, claim, "told")
            raise DependencyError("bank") from error

    handle = start(body)
    drain(skip_waits=True, raise_errors=False)
    assert (row(handle).state, errors) == ("dead", [])
    assert "skips the step" not in DeadLetter.objects.get().message
    replay()
    drain()
    assert (row(handle).state, written()) == ("done", ["told"])


def wrapped_call(claim, errors):
    try:
        pay(claim, "call", "debit", errors)
    except ConnectionError as error:
        claim.step("tell", int)
        raise DependencyError("bank") from error


def call_with_a_cause(claim, errors):
    def charge(_key):
        try:
            if errors:
                raise errors.pop()
        except ConnectionError as error:
            raise DependencyError("bank") from error
        write(claim, "debit")

    claim.call("debit", charge)


def fenced_block(claim, errors):
    pay(claim, "call", "debit", [])
    with claim.fenced():
        if errors:
            raise errors.pop()


def late_signal(claim, _errors):
    pay(claim, "call", "debit", [])
    claim.wait_for("confirmed", timeout=0)


def time_limit(claim, errors):
    pay(claim, "call", "debit", [])
    if errors and errors.pop():
        raise SoftTimeLimitExceeded


@pytest.mark.parametrize(
    "fallback", [wrapped_call, call_with_a_cause, fenced_block, late_signal, time_limit]
)
def test_an_error_of_the_fallback_leaves_the_first_step_alone(fallback):
    card, debit = [ConnectionError()], [ConnectionError()]

    def body(claim):
        try:
            pay(claim, "call", "card", card)
        except ConnectionError:
            fallback(claim, debit)

    start(body)
    drain(skip_waits=True, raise_errors=False)
    assert written() == ["debit"]


def test_a_loop_may_try_one_name_again():
    errors = [ConnectionError(), ConnectionError()]

    def body(claim):
        for turn in count():
            with suppress(ConnectionError):
                pay(claim, "call", "x" * 200, errors)
                break
            claim.sleep(f"back off {turn}", 1)
        claim.sleep("pause", 1)
        return turn

    handle = start(body)
    drain(skip_waits=True)
    assert (row(handle).result, len(written())) == (2, 1)


@pytest.mark.parametrize("how", ["call", "step"])
def test_no_fallback_follows_a_step_that_took_effect(how, transactional_db):
    def charge(claim):
        write(claim, "card")
        if how == "call":
            return print  # cannot be stored
        return transaction.on_commit(lambda: 1 / 0)

    def body(claim):
        try:
            getattr(claim, how)("card", lambda *_: charge(claim))
        except Exception:  # noqa: BLE001
            pay(claim, how, "debit", [])

    handle = start(body)
    drain(skip_waits=True, raise_errors=False)
    assert (row(handle).state, written()) == ({"call": "dead", "step": "done"}[how], ["card"])


def test_an_error_whose_class_has_gone_does_not_repeat_the_step():
    with_fallback("call", lambda claim: claim.sleep("pause", 600), [ConnectionError()])
    drain()
    step = Step.objects.get(type="error")
    step.result = step.result.replace("builtins:ConnectionError", "gone:Error")
    step.save()
    drain(skip_waits=True, raise_errors=False)
    assert "Restore its class, gone:Error" in DeadLetter.objects.get().traceback
    assert written() == ["debit"]


class Declined(Exception):
    def __init__(self, code, *, hint=None):
        super().__init__(f"declined: {code}")
        self.code, self.hint = code, hint


def http_error():
    request = httpx.Request("POST", "https://bank.test", headers={"Authorization": "sk_secret"})
    response = httpx.Response(429, json={"a": 1}, headers={"Retry-After": "7"}, request=request)
    return httpx.HTTPStatusError("busy", request=request, response=response)


def pydantic_error():
    with pytest.raises(pydantic.ValidationError) as caught:
        pydantic.TypeAdapter(int).validate_python("x")
    return caught.value


@pytest.mark.parametrize(
    ("error", "read"),
    [
        (
            Declined("funds", hint=(1, b"\0")),
            lambda e: (str(e), e.hint),
        ),
        (Declined("x" * 300_000), type),
        (Refused("no", "Not today."), lambda e: (e.code, e.detail)),
        (OSError(errno.ENOENT, "missing", "a.txt"), lambda e: (e.errno, e.filename, str(e))),
        (KeyError(print), type),
        (ValueError("\0\ud800"), str),
        (IntegrityError("duplicate"), str),
        (Group.DoesNotExist("none"), str),
        (ValidationError({"name": ["Too long."]}), lambda e: e.message_dict),
        (json.JSONDecodeError("bad", "{", 1), lambda e: (str(e), e.pos)),
        (type("MadeAtRunTime", (Exception,), {})("x"), str),
        (pydantic_error(), type),
        (
            http_error(),
            lambda e: (
                e.response.status_code,
                e.response.json(),
                e.response.headers["RETRY-after"],
            ),
        ),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_stored_error_keeps_what_handlers_branch_on(error, read):
    text = stored_errors.describe(error)
    restored, is_exact = stored_errors.restore(json.loads(text))
    assert (type(restored), is_exact, read(restored)) == (type(error), True, read(error))
    assert "sk_secret" not in text


@pytest.mark.parametrize("first", ["debit", None])
def test_crashing_exposes_another_path(first):
    choices = [first]

    def body(claim):
        if name := choices.pop() if choices else "card":
            claim.step(name, write, claim, name)

    start(body)
    with pytest.raises(
        AssertionError, match="another path on a later run: it began the step 'card'"
    ):
        drain(crash=True)


def test_leaving_out_finished_steps_is_not_another_path():
    def body(claim):
        for name in sorted({*"abc"} - {*written()}):
            claim.step(name, write, claim, name)

    handle = start(body)
    drain(crash=True)
    assert (row(handle).state, written()) == ("done", [*"abc"])


@pytest.mark.parametrize("crash", [False, True])
def test_a_handler_that_cancels_itself_ends_as_cancelled(crash):
    def body(claim):
        claim.step("reserve", write, claim, "reserved")
        if "undone" not in written():
            raise Cancelled
        claim.step("ship", write, claim, "shipped")

    handle = start(body, compensate=undo)
    drain(crash=crash)
    assert (row(handle).state, written()) == ("cancelled", ["reserved", "undone"])


def test_a_compensation_cannot_cancel_itself():
    def cancel(claim, _payload=None):
        claim.step("a", int)
        raise Cancelled

    handle = start(cancel, compensate=cancel)
    drain(skip_waits=True, raise_errors=False)
    assert (row(handle).waiting["dead"], DeadLetter.objects.get().error_type) == (1, "Cancelled")
