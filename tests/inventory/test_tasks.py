"""The shop's Celery tasks, on real workers."""

import pytest

from inventory.models import Product
from inventory.supplier import Snapshot
from inventory.user_inventory import apply_snapshot
from locks import Lease
from operations.models import Attempt, Operation
from tests.inventory.shop_tasks import SYNC, Customer, add_role
from tests.lab.crash import Crash
from tests.lab.waiting import wait_until
from tests.purchases.market import settle_down
from tests.purchases.stripe_events import SECRET, an_event, signed

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_a_sync_keeps_versions_order_and_ownership(stack):
    stack.start(workers=0, dispatchers=0)
    with Customer(stack, "ann") as ann, Customer(stack, "bob") as bob:
        apply_snapshot(ann.user.pk, Snapshot(3, {"pen": 3}))
        ann.own_at_supplier(7)
        assert ann.pens() == 3  # fills the cache
        assert ann.sync("a", version=0).status_code == 412
        assert bob.sync("a", user_id=ann.user.pk).status_code == 400
        rivals = [ann.sync(key, version=1) for key in "ab"]
        stack.add_celery_worker()

        done, refused = sorted(map(ann.ended, rivals), key=lambda call: call["state"])
        assert done["kind"] == SYNC
        assert done["result"] == {"revision": 7, "applied": True, "items": 1}
        assert (refused["state"], refused["error"]["code"]) == ("failed", "precondition_failed")
        assert ann.pens() == 7
        assert ann.sync("a", version=1).json()["id"] == rivals[0].json()["id"]
        assert (bob.get(f"operations/{done['id']}").status_code, bob.pens()) == (404, 0)

        ann.own_at_supplier(6)
        assert ann.ended(ann.sync("older"))["result"]["applied"] is False
        assert ann.pens() == 7
        ann.disturb_supplier({"mode": "decline"})
        assert ann.ended(ann.sync("declined"))["error"]["code"] == "supplier_refused"


@pytest.mark.short_timeouts
def test_a_sync_outlasts_its_time_limit_and_a_killed_process(stack):
    stack.env["SUPPLIER_TIMEOUT"] = "60"
    crash = Crash(stack)
    stack.start(workers=0, dispatchers=0)
    stack.add_celery_worker()
    with Customer(stack, "ann") as ann:
        ann.disturb_supplier({"mode": "slow", "delay_s": 50, "count": 1})
        crash.arm("sync.fetched")
        call = ann.ended(ann.sync("a", version=0))
        assert (call["state"], call["result"]["applied"]) == ("done", True)
    crash.wait("sync.fetched")
    assert Attempt.objects.filter(operation_id=call["id"], category="timeout").exists()


@pytest.mark.release
def test_calls_wait_for_a_held_lease_without_a_retry(stack, locks):
    stack.env["STRIPE_WEBHOOK_SECRETS"] = SECRET
    Product.objects.create(sku="pen", price_minor=1, currency="eur")
    stack.start(workers=0, dispatchers=0)
    stack.add_celery_worker()
    calls = Operation.objects.filter(kind__startswith="celery:")
    event = an_event()
    with Customer(stack, "ann", is_superuser=True) as ann:
        with (
            Lease("restock:pen", ttl=60),
            Lease("charge:pi_1", ttl=60),
            Lease(f"inventory:user:{ann.user.pk}", ttl=60),
        ):
            ann.restock("a", "pen", 5).raise_for_status()
            ann.post("stripe/events", content=event, headers={"Stripe-Signature": signed(event)})
            ann.sync("a").raise_for_status()
            turned_away = calls.filter(state="pending", version__gt=2)
            wait_until(lambda: turned_away.values("kind").distinct().count() == 3)
            assert (calls.filter(state="done").count(), ann.for_sale("pen")) == (0, 0)

        assert settle_down(*(call.pk for call in calls)) == ["done"] * 3
        assert [call.kind for call in calls if call.resource] == [SYNC]
        assert not Attempt.objects.filter(outcome="retry").exists()
        assert ann.ended(ann.restock("b", "pen", 5))["result"] == {"delivered": 0}
        assert ann.for_sale("pen") == 5


def test_each_task_declares_that_it_may_run_again(stack):
    code = """
from celery import Celery
import inventory.tasks, purchases.tasks
from operations.celery import make_durable
from operations.celery.tasks.durability import rerun_after_loss
app = Celery("new_project")
make_durable(app)
for name, task in app.tasks.items():
    if name.startswith(("inventory.", "purchases.")):
        print(rerun_after_loss(task)[0])
"""
    assert stack.manage("shell", "-v0", "-c", code).split() == ["True"] * 4


@pytest.mark.release
def test_the_role_restocking_also_runs_the_calls_of_the_queue_restocking(stack):
    Product.objects.create(sku="pen", price_minor=1, currency="eur")
    stack.start(apis=0, workers=0, dispatchers=0)
    code = (
        "from inventory.tasks import restock; restock.apply_async(['pen', 5], queue='restocking')"
    )
    stack.manage("shell", "-c", code)
    add_role(stack, "restocking")
    assert settle_down(Operation.objects.get(queue="restocking").pk) == ["done"]
    assert Product.objects.get().available == 5
