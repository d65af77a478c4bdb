"""The manual's order of deploying and removing, with old and new processes side by side."""

from itertools import pairwise

import pytest

from tests.docs.pages import read
from tests.own_worker.drill import Drill

pytestmark = pytest.mark.release

#: The values of ``$SEKALI``. "claims" is ``make_durable(app, only=[])``.
RELEASES = ["installed", "claims", "durable", "claims", "installed"]


def test_no_task_is_lost_or_runs_twice_in_the_order_of_the_manual(new_shop):
    assert "make_durable(app, only=[])" in read("guides/going-live")
    drill = Drill(shop := new_shop("installed", EARLY_RESEND="1"))
    old_worker = shop.worker("-c 1", name="first")

    for number, (old, new) in enumerate(pairwise(RELEASES)):
        if new == "installed":
            # The manual's waits before the line is deleted.
            shop.wait_until_settled()
            drill.send("single('end-of-queue')", SEKALI=old)
            drill.wait_for_start("end-of-queue")
        new_worker = shop.worker("-c 1", name=f"release-{number}", SEKALI=new)
        for caller in (old, new):
            drill.send(f"mixed('{number}-{caller}', seconds=0.05)", SEKALI=caller)
        assert old_worker.terminate(timeout=100) == 0
        old_worker = new_worker
        if new == "claims" and old == "installed":
            assert not shop.stored_calls()

    drill.wait_for_ends()
    assert shop.stored_calls()
    assert shop.open_calls() == []
    assert drill.repeated() == []
