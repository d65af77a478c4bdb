"""Puts a different marker into each place at which users' text enters Sekali."""

import re
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from django.contrib.auth.models import User
from django.core.exceptions import PermissionDenied
from django.db.models.functions import Now

from locks import Lease, leased
from locks.models import InvalidationRecord
from operations import NotReady, Refused, current_claim, operation, testing
from operations.calling.schedules import declared
from operations.models import DeadLetter, Operation, OwnerQuota, StoredSchedule, UnreportedSuccess
from operations.operators.bulk_actions import call_filter, interventions, letter_filter, runs
from operations.operators.dead_letters import access
from operations.store.controls import audit
from operations.store.controls.audit import Author
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.requests.rows import failed

#: Each marker is one lower-case word, so that nothing but its place tells it from code.
PLANTED = set(re.findall("zq[a-z]+", Path(__file__).read_text()))
DAY = timedelta(days=1)


def plant(task, stack):
    """:param stack: it holds the leases until the test ends"""
    author = Author("chief", User.objects.create(username="boss").pk)
    _tasks(task, stack)
    _operations(author)
    _runs(author)
    _others(author, stack)


def _tasks(task, stack):
    @task(sekali={"resource": "mailbox:{subject}"})
    def mail(order, subject, to, context=None, **headers):
        try:
            raise KeyError("zqcause")
        except KeyError as error:
            raise OSError(f"zqerror\nzqsecondline: {to[0][:6]}") from error

    @task(name="shop.mail_in_loop")
    def mail_in_loop(order, subject, to):
        mail(order, subject, to)

    @task(name="shop.greet", sekali={"steps": True, "resource": "{name}:card"})
    def greet(name):
        current_claim().step(f"greet {name}", lambda: None)
        return "zqresult"

    @task(name="shop.poll")
    @leased("feed:{feed}", ttl=600, fenced=False, if_held="skip")
    def poll(feed): ...

    @task(name="shop.retry", bind=True)
    def retry(self):
        raise self.retry(exc=ValueError("zqretry"), countdown=3600)

    context = {"name": "zqnested", "zqkey@example.com": 1}
    mail.delay(90417, "zqargument", ["zqitem@example.com"], context, reply_to="zqkeyword")
    mail_in_loop.chunks([(1, "zqchunk", ["x"])], 1).apply_async()
    (greet.si("zqerased") | mail.si(2, "zqlink", ["x"])).delay()
    (mail.si(3, "zqwaiting", ["x"]) | greet.si("x")).apply_async(countdown=3600)
    stack.enter_context(Lease("feed:zqskipped", ttl=600, fenced=False))
    poll.delay("zqskipped")
    retry.delay()
    testing.drain(raise_errors=False)


def _operations(author):
    @operation("shop.invite", atomic=False, resource="guest:{guest}")
    def invite(claim, guest: str, answer: str) -> None:
        def send(_key):
            raise ValueError("zqcaught")

        claim.progress(1, 2, "zqprogress")
        claim.step(f"look up {answer.rsplit(maxsplit=1)[-1].title()}", lambda: "zqstepresult")
        with suppress(ValueError):
            claim.call(f"send {guest}", send)
        claim.wait_for(f"answer of {answer}", DAY)
        claim.wait_for(f"visit of {guest}", DAY)

    operation("shop.tidy", every=DAY)(lambda: None)
    declared.declare(is_first_time=True)

    @operation("shop.refuse")
    def refuse(coupon: str) -> None:
        raise Refused("unknown_coupon", "zqrefusal")

    @operation("shop.crash", max_retries=0)
    def crash(note: str) -> None:
        raise LookupError("zqoperationerror")

    @operation("shop.defer")
    def defer() -> None:
        raise NotReady(DAY, "zqdeferral")

    deferred = defer.enqueue()
    Operation.objects.filter(pk=deferred.id).update(deferred_since=Now() - 400 * DAY)
    handle = invite.enqueue("zqguest", "a zqsignal")
    refuse.using(key="k-2").enqueue("zqcoupon")
    crash.enqueue("zqnote")
    crash.schedule("nightly", every=DAY, arguments={"note": "zqscheduled"})
    StoredSchedule.objects.update(problem="Postponed. zqpostponed")
    testing.drain(raise_errors=False)
    row = Operation.objects.get(pk=handle.id)
    interventions.send_signal(row, "answer of a zqsignal", "x", author, "asked by phone")
    testing.drain()


def _runs(author):
    def start(action, chosen):
        pace = runs.Pace(0, 1_000, 1)
        return runs.start(action, chosen, author, "mended", pace=pace)[0]

    run = advance(start("replay", letter_filter.parse({"text": "zqoperationerror"})), 2)
    testing.drain(raise_errors=False)
    advance(run)
    start("replay", letter_filter.parse({"where": "subject=zqargument", "error": "zqerror"}))
    start("cancel", call_filter.parse([], {"state": "pending"}, ["subject=zqwaiting"]))
    with suppress(PermissionDenied):
        access.require(
            User.objects.get(pk=author.user), access.REPLAY, "run.start", "letters:zqtry"
        )
    letter = DeadLetter.objects.filter(kind="shop.crash").latest("pk")
    DeadLetter.objects.filter(pk=letter.pk).update(replaced_payload={"note": "zqreplaced"})


def _others(author, stack):
    stack.enter_context(Lease("login:zqlease", ttl=600, fenced=False))
    audit.record(author, "lease.release", "lease:login:zqreleased", reason="stuck")
    InvalidationRecord.objects.create(key="profile:zqcachekey", recorded_at=Now(), due_at=Now())
    OwnerQuota.objects.create(owner_id=author.user, kind="shop.crash")
    DeadLetter.objects.create(
        body=b"zqbody",
        queue="celery",
        message_id="1",
        category="unroutable",
        error_type="NoTask",
        message="The message names no task. (zqwhy)",
        signature="0" * 64,
        state="open",
        created_at=Now(),
    )
    UnreportedSuccess.objects.create(
        operation_id=Operation.objects.filter(state="done").earliest("pk").pk,
        kind="celery:shop.greet",
        report="{}",
        is_pickled=False,
        has_links=True,
        reason="OSError: zqunreported",
        created_at=Now(),
        due_at=Now() + DAY,
    )
    failed("k-1", calls=list(Operation.objects.values_list("pk", flat=True)))
