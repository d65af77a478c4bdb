"""``make demo``: a bad day in the shop, beside ``make up``.

Celery tasks meet duplicate requests, a failing supplier and a held lease, and leave a dead letter
to replay. Then each of many purchases is sent one to three times, while the gateway loses responses
after it has charged. The exit code is 1 if a purchase was paid twice, or is done without payment.
"""

import argparse
import math
import random
import shlex
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx

from deploy.local import TREE, demo_tasks
from deploy.local.demo_client import OPEN, Shop, new_key
from deploy.local.demo_tasks import heading

#: The gateway charges, and then hangs up in place of a quarter of its answers.
_LOST_RESPONSES = {"mode": "drop_reply", "ratio": 0.25, "seed": 1}
_CARDS = ("pm_card_visa",) * 9 + ("pm_card_chargeDeclined",)
_REPLAY = "sekali dead-letters replay --service supplier --reason demo"
_STATES = ("pending", "running", "done", "failed", "dead")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m deploy.local.make_demo", description=__doc__)
    parser.add_argument("--purchases", type=int, default=150, help="at most 200 (default 150)")
    parser.add_argument("--run-env", type=Path, default=TREE / ".local" / "run.env")
    options = parser.parse_args()
    try:
        run = _read(options.run_env)
    except FileNotFoundError:
        print("The platform does not run. Start it in another terminal: make up", file=sys.stderr)
        return 1
    try:
        with closing(Shop(run)) as shop:
            demo_tasks.send_copies(shop)
            demo_tasks.retry_with_backoff(shop)
            demo_tasks.share_lease_and_cache(shop)
            sync = demo_tasks.exhaust_retries(shop)
            with shop.faults(gateway=_LOST_RESPONSES):
                exit_code = _buy(shop, min(options.purchases, 200))
    except httpx.HTTPError as error:
        print(f"The platform does not respond: {error}", file=sys.stderr)
        return 1
    if sync["state"] == "dead":
        print("\nThe supplier is back. Replay the dead letter in the admin, or with this command:")
        print(f"  .venv/bin/python manage.py {_REPLAY}")
    print("\nThe passwords for the links are in .local/run.env.")
    return exit_code


def _buy(shop: Shop, purchases: int) -> int:
    """Return the exit code: 0 if every purchase was paid once or not at all."""
    heading("6. Customers buy, while the gateway loses a quarter of its responses")
    requests = _requests(purchases)
    with ThreadPoolExecutor(16) as clients:
        answers = list(clients.map(lambda request: shop.send("purchases", *request), requests))
    ids = {answer["id"] for answer in answers}
    print(f"{len(requests)} requests for {purchases} purchases made {len(ids)} operations.\n")
    operations = _follow(shop, ids)

    retried = sum(operation["attempts"] > 1 for operation in operations)
    refused = Counter(
        operation["error"]["code"] for operation in operations if operation["state"] == "failed"
    )
    charges = shop.charges()
    paid = Counter(
        charge["key"].partition(":")[0] for charge in charges if charge["status"] == "succeeded"
    )
    done = [operation["id"] for operation in operations if operation["state"] == "done"]
    twice = [id for id in ids if paid[id] > 1]
    print(f"\n{retried} needed more than one attempt.")
    for code, count in refused.items():
        print(f"{count} were refused: {code}.")
    print(f"{len(done)} are done, and {sum(paid[id] == 1 for id in done)} of them were paid once.")
    print(f"{len(twice)} were paid twice.")
    print(f"  {shop.admin_url}/operations/overview/")
    return 1 if twice or any(paid[id] != 1 for id in done) else 0


def _requests(purchases: int) -> list[tuple[str, dict[str, Any]]]:
    """Keys and bodies, in a random order."""
    requests = []
    for _ in range(purchases):
        body = {"sku": "sku-1", "quantity": 1, "payment_method": random.choice(_CARDS)}  # noqa: S311
        requests += [(new_key(), body)] * random.randint(1, 3)  # noqa: S311
    random.shuffle(requests)
    return requests


def _follow(shop: Shop, ids: set[str]) -> list[dict[str, Any]]:
    """Print how many operations are in each state, whenever another fifth of them has ended."""
    print("".join(f"{state:>9}" for state in _STATES))
    shown = None
    while True:
        operations = [operation for operation in shop.latest_calls() if operation["id"] in ids]
        states = Counter(operation["state"] for operation in operations)
        still_open = sum(states[state] for state in OPEN)
        fifths = math.ceil(5 * still_open / max(1, len(ids)))
        if fifths != shown:
            shown = fifths
            print("".join(f"{states[state]:>9}" for state in _STATES), flush=True)
        if not still_open:
            return operations
        time.sleep(1)


def _read(file: Path) -> dict[str, str]:
    lines = (line.partition("=") for line in file.read_text().splitlines())
    return {name: "".join(shlex.split(value)) for name, _, value in lines}


if __name__ == "__main__":
    sys.exit(main())
