import os

from operations import operation
from tests.bench.shop import BATCH, BUSY_KINDS, STARTS_PER_SECOND, STEPS, work
from tests.bench.shop.models import Order


def order(claim, request):
    """For ``SubmitView``, which leaves to the job the row that a peer's view stores."""
    number = Order.objects.create(user_id=claim.owner_id, **request).pk
    work.purchase(number)
    return {"order": number}


def steps(claim, number: int):
    for step in range(STEPS):
        claim.step(f"step-{step}", work.step, number)
    work.count_job()


def parent(claim, number: int):
    claim.map("children", JOBS["noop"], ({"number": n} for n in range(number)))
    work.count_job()


def waiting(claim, number: int):
    claim.step("before", work.step, number)
    claim.call("service", lambda _: work.call_service())
    claim.step("after", work.step, number)
    work.count_job()


def stepless(number: int):
    """As on Celery: a retry would repeat both writes."""
    work.step(number)
    work.call_service()
    work.step(number)
    work.count_job()


def keyed(number: int, account: int = 1):
    work.count_job()


JOBS = {
    "order": operation("bench.order", serializer=work.PurchaseRequest)(order),
    "purchase": operation("bench.purchase")(work.purchase),
    "locked": operation("bench.locked", resource="order:{number}")(work.purchase),
    "noop": operation("bench.noop")(work.noop),
    "steps": operation("bench.steps", atomic=False)(steps),
    "parent": operation("bench.parent", atomic=False)(parent),
    "waiting": operation("bench.waiting", atomic=False)(waiting),
    "stepless": operation("bench.stepless", atomic=False)(stepless),
}
if "BENCH_BATCHES" in os.environ:
    JOBS["record"] = operation("bench.record", batch=BATCH)(work.record_all)
if "BENCH_RATES" in os.environ:
    JOBS["rated"] = operation("bench.rated", rate=f"{STARTS_PER_SECOND}/s")(work.noop)
    _per_key = {"rate": f"{STARTS_PER_SECOND}/s", "rate_key": "{account}"}
    JOBS["keyed"] = operation("bench.keyed", **_per_key)(keyed)
    JOBS["throttled"] = operation("bench.throttled", rate="1/h", rate_key="{number}")(work.noop)
_MORE_KINDS = [
    operation(f"bench.more_{number}")(work.noop)
    for number in range(int(os.environ.get("BENCH_KINDS", "0")))
]


def send(job, number):
    kind = _MORE_KINDS[number % BUSY_KINDS] if job == "busy" else JOBS[job]
    kind.enqueue(number)


def send_all(job, numbers):
    JOBS[job].enqueue_many(numbers)
