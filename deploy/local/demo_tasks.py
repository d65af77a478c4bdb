"""The steps of ``make demo`` that show Celery tasks.

A heading says what the demo does. The lines below it report only what the API or Flower returned.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import NamedTuple

from deploy.local.demo_client import Call, Shop, new_key

_SKU = "sku-1"
_COPIES = 4
#: The supplier fails after a moment, so that the demo can see each attempt.
_ERROR = {"mode": "error", "delay_s": 0.5}
#: Seconds to wait for an invalidation. The cached product would expire by itself only after 30.
_CACHE_PATIENCE = 10


class _Overlap(NamedTuple):
    """Two ended restocks, and the pieces for sale before, during and after the first."""

    first: Call
    second: Call
    has_waited: bool
    before: int
    meanwhile: int | None
    after: int


def heading(text: str) -> None:
    print(f"\n{text}\n{'-' * len(text)}", flush=True)


def send_copies(shop: Shop) -> None:
    heading("1. A client sends the same review four times at once")
    earlier = {call["id"] for call in shop.latest_calls()}
    key, body = new_key(), {"sku": _SKU, "text": "It works well."}
    with ThreadPoolExecutor(_COPIES) as clients:
        ids = set(clients.map(lambda _: shop.send("reviews", key, body)["id"], range(_COPIES)))
    calls = [
        shop.ended(call)
        for call in shop.latest_calls()
        if call["id"] not in earlier and call["kind"].endswith("verify_review")
    ]
    print(f"{_COPIES} requests made {_count(len(ids), 'review')} and {_count(len(calls), 'call')}.")
    for call in calls:
        print(f"The call of {call['kind'].removeprefix('celery:')} is {_outcome(call)}.")
        _print_link(shop, call)


def retry_with_backoff(shop: Shop) -> None:
    heading("2. The supplier fails twice during a restock")
    before = _for_sale(shop)
    with shop.faults(supplier=_ERROR | {"count": 2}):
        call = _print_attempts(shop, _restock(shop, before + 5))
    after = _changed(lambda: _for_sale(shop), before, seconds=_CACHE_PATIENCE)
    print(f"The stock has grown by {after - before} pieces.")
    _print_link(shop, call)


def share_lease_and_cache(shop: Shop) -> None:
    """Show two steps with one slow restock: a second call waits, and readers see the old stock."""
    heading("3. Two restocks ask for the same 5 pieces, while the supplier is slow")
    seen = _overlap_restocks(shop)
    if not seen.has_waited:
        print("The demo did not see the second call wait, and tries once more.")
        seen = _overlap_restocks(shop)
    if seen.has_waited:
        print("While the first call held the lease, the second waited without using a retry.")
    for name, call in (("first", seen.first), ("second", seen.second)):
        ordered = f", and ordered {call['result']['delivered']} pieces" if call["result"] else ""
        print(f"The {name} call is {_outcome(call)}{ordered}.")
    _print_link(shop, seen.second)

    heading("4. Meanwhile, a client kept reading the cached product")
    print(f"Before the first call: {seen.before:,} pieces.")
    if seen.meanwhile is not None:
        print(f"While that call ran:   {seen.meanwhile:,} pieces.")
    print(f"When it had ended:     {seen.after:,} pieces.")
    _print_link(shop, seen.first)


def exhaust_retries(shop: Shop) -> Call:
    """Sync an inventory while the supplier is down, and return the call when it has ended."""
    heading("5. The supplier stays down during a sync (about a minute)")
    before = shop.dead_letters_in_flower()
    with shop.faults(supplier=_ERROR):
        call = _print_attempts(shop, shop.send("inventory/sync", new_key(), {}))
    if call["state"] != "dead":
        _print_link(shop, call)
        return call
    print(f"  {shop.admin_url}/operations/deadletter/")
    if shop.flower_url:
        counted = _changed(shop.dead_letters_in_flower, before, seconds=20)
        if counted is None:
            print("Flower did not report its dead-letter queue.")
        else:
            print(f"Flower counts {_count(counted, 'dead letter')}.")
        print(f"  {shop.flower_url}/broker")
        if "task_id" in call:
            print(f"  {shop.flower_url}/task/{call['task_id']}")
    return call


def _overlap_restocks(shop: Shop) -> _Overlap:
    before = _for_sale(shop)  # fills the cache
    with shop.faults(supplier={"mode": "slow", "delay_s": 5, "count": 1}):
        statuses = shop.watch(_restock(shop, before + 5))
        first = next(status for status in statuses if status["state"] != "pending")
        second = _restock(shop, before + 5)
        meanwhile, has_waited = None, False
        while True:
            # These two readings count only if the first call still runs after them.
            pieces, waiting = _for_sale(shop), shop.status(second)
            if shop.status(first)["state"] != "running":
                break
            meanwhile, has_waited = pieces, has_waited or _was_deferred(waiting)
            time.sleep(0.25)
        first = shop.ended(first)
        after = _changed(lambda: _for_sale(shop), before, seconds=_CACHE_PATIENCE)
    return _Overlap(first, shop.ended(second), has_waited, before, meanwhile, after)


def _restock(shop: Shop, up_to: int) -> Call:
    return shop.send("inventory/restock", new_key(), {"sku": _SKU, "up_to": up_to})


def _for_sale(shop: Shop) -> int:
    return int(shop.get(f"products/{_SKU}")["available"])


def _was_deferred(call: Call) -> bool:
    """Whether a worker has taken the call, and put it back without counting an attempt.

    The version starts at 1, and each of those two changes raises it.
    """
    return call["state"] == "pending" and call["version"] > 2 and not call["attempts"]


def _changed[T](read: Callable[[], T], old: T, *, seconds: float) -> T:
    """Return the first value that differs from ``old``, or ``old`` when the time is up."""
    deadline = time.monotonic() + seconds
    while (value := read()) == old and time.monotonic() < deadline:
        time.sleep(0.25)
    return value


def _print_attempts(shop: Shop, call: Call) -> Call:
    """Print each attempt that the demo sees, and return the call when it has ended."""
    accepted, shown = datetime.fromisoformat(call["created_at"]), 0
    for status in shop.watch(call):
        if status["attempts"] > shown and status["started_at"]:
            shown = status["attempts"]
            delay = datetime.fromisoformat(status["started_at"]) - accepted
            print(f"Attempt {shown} began after {delay.total_seconds():.1f} s.", flush=True)
    print(f"The call is {_outcome(status)}.")
    return status


def _print_link(shop: Shop, call: Call) -> None:
    print(f"  {shop.admin_url}/operations/operation/{call['id']}/change/")


def _outcome(call: Call) -> str:
    return f"{call['state']} after {_count(call['attempts'], 'attempt')}"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
