"""The hooks of an atomic task under ``@leased``, on either kind of worker."""

import pytest
from django.contrib.auth.models import Group

from locks import Lease, LeaseHeld, leased
from locks.leases.held_leases import held_leases
from operations.models import DeadLetter
from operations.testing import drain

pytestmark = pytest.mark.slow


def test_on_failure_follows_the_rollback_and_the_release(app_with_db, locks):
    seen = []

    def on_failure(*_):
        seen.append((Group.objects.count(), held_leases()))

    options = {"bind": True, "autoretry_for": (LeaseHeld,), "on_failure": on_failure}

    @app_with_db.task(shared=False, sekali={"atomic": True}, **options)
    @leased("group:{name}", ttl=600, fenced=False)
    def create(self, name):
        Group.objects.create(name=name)
        raise LookupError

    create.delay("red")
    drain(raise_errors=False)
    assert (DeadLetter.objects.get().error_type, seen) == ("LookupError", [(0, [])])


def test_a_chain_goes_on_after_a_skip_and_an_unstored_retry_is_not_skipped(app_with_db, locks):
    seen = []

    @app_with_db.task(shared=False)
    @leased("a", ttl=600, fenced=False, if_held="skip")
    def poll():
        return "polled"

    @app_with_db.task(shared=False)
    def report(value):
        seen.append(value)

    with Lease("a", ttl=600, fenced=False):
        (poll.s() | report.s()).delay()
        drain()
        assert isinstance(poll.apply(retries=1).result, LeaseHeld)
    assert seen == [None]


def test_a_waiting_call_keeps_its_chain_and_calls_no_on_failure(app_with_db, locks):
    seen = []

    @app_with_db.task(shared=False, sekali={"atomic": True}, on_failure=lambda *_: seen.append(0))
    @leased("a", ttl=600, fenced=False)
    def poll():
        return "polled"

    @app_with_db.task(shared=False)
    def report(value):
        seen.append(value)

    with Lease("a", ttl=600, fenced=False):
        (poll.s() | report.s()).delay()
        drain(once=True)
        assert seen == []
    drain(skip_waits=True)
    assert (seen, held_leases()) == (["polled"], [])


def test_a_task_that_always_loses_its_lease_ends(app_with_db, locks):
    mails = []

    @app_with_db.task(shared=False, sekali={"atomic": True})
    @leased("a", ttl=600, fenced=False)
    def report():
        mails.append("sent")
        locks.flush()

    report.delay()
    drain(skip_waits=True, raise_errors=False)
    # Two reruns for the lease come before the ten default retries.
    assert (len(mails), DeadLetter.objects.get().error_type) == (13, "LeaseLost")
