"""The hooks of an atomic task under ``@leased``, on either kind of worker."""

import pytest
from django.contrib.auth.models import Group

from locks import LeaseHeld, leased
from locks.leases.held_leases import held_leases
from operations.models import DeadLetter
from operations.testing import drain

pytestmark = pytest.mark.slow


def test_on_failure_follows_the_rollback_and_the_release(either_app, locks, caplog):
    seen = []

    def on_failure(*_):
        seen.append((Group.objects.count(), held_leases()))

    options = {"bind": True, "autoretry_for": (LeaseHeld,), "on_failure": on_failure}

    @either_app.task(shared=False, sekali={"atomic": True}, **options)
    @leased("group:{name}", ttl=600, fenced=False)
    def create(self, name):
        Group.objects.create(name=name)
        raise LookupError

    create.delay("red")
    drain()
    assert (DeadLetter.objects.get().error_type, seen) == ("LookupError", [(0, [])])
    assert "lease_released_before_commit" not in caplog.text
