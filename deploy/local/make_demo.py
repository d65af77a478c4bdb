"""``make demo``: many purchases on a bad day, beside ``make up``.

Each purchase is sent one to three times, all at once, while the gateway loses answers after it has
charged. In the end each customer has paid once. Then the supplier is down until the retries of a
sync have run out, which leaves a dead letter to replay.
"""

import argparse
import random
import shlex
import sys
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx

from deploy.local import TREE

#: The gateway charges, and then hangs up in place of a quarter of its answers.
_FAULTS = {"gateway": {"mode": "drop_reply", "ratio": 0.25, "seed": 1}}
_CARDS = ("pm_card_visa",) * 9 + ("pm_card_chargeDeclined",)
_OPEN = {"pending", "running"}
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
    headers = {"Authorization": f"Bearer {run['USER_TOKEN']}"}
    with (
        httpx.Client(base_url=run["API_URL"], headers=headers, timeout=30, trust_env=False) as api,
        httpx.Client(base_url=run["SANDBOX_URL"], timeout=30, trust_env=False) as sandbox,
    ):
        try:
            sandbox.put("/faults", json=_FAULTS).raise_for_status()
            exit_code = _show(api, sandbox, min(options.purchases, 200))
            call = _exhaust_retries(api, sandbox)
        except httpx.HTTPError as error:
            print(f"The platform does not respond: {error}", file=sys.stderr)
            return 1
        finally:
            sandbox.delete("/faults")
    _print_next_steps(call, run)
    return exit_code


def _show(api: httpx.Client, sandbox: httpx.Client, purchases: int) -> int:
    """Return the exit code: 0 if every purchase was paid once or not at all."""
    print("From now on the gateway charges, but loses a quarter of its responses.")
    requests = _requests(purchases)
    with ThreadPoolExecutor(16) as clients:
        answers = list(clients.map(lambda request: _send(api, "purchases", *request), requests))
    ids = {answer["id"] for answer in answers}
    print(f"{len(requests)} requests for {purchases} purchases made {len(ids)} operations.\n")
    operations = _follow(api, ids)

    retried = sum(operation["attempts"] > 1 for operation in operations)
    refused = Counter(
        operation["error"]["code"] for operation in operations if operation["state"] == "failed"
    )
    charges = sandbox.get("/ledger").json()["charges"]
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
    return 1 if twice or any(paid[id] != 1 for id in done) else 0


def _exhaust_retries(api: httpx.Client, sandbox: httpx.Client) -> dict[str, Any]:
    """Sync an inventory while the supplier is down, and return the call when it has ended."""
    print("\nNow the supplier is down, and the user syncs their inventory. The sync retries with")
    print("backoff and jitter, which takes about a minute.\n")
    sandbox.put("/faults", json={"supplier": {"mode": "error"}}).raise_for_status()
    call = _send(api, "inventory/sync", f"demo-{uuid.uuid4()}", {})
    began, shown = time.monotonic(), 0
    while call["state"] in _OPEN:
        time.sleep(0.5)
        call = api.get(f"/api/v1/operations/{call['id']}").raise_for_status().json()
        if call["attempts"] > shown:
            shown = call["attempts"]
            print(f"  attempt {shown} after {time.monotonic() - began:.0f} s", flush=True)
    return call


def _print_next_steps(call: dict[str, Any], run: dict[str, str]) -> None:
    admin = f"{run['API_URL']}/admin/operations"
    print(f"\nThe call is {call['state']}, and the supplier is back. Review and replay it here:\n")
    print(f"  {admin}/deadletter/")
    print("\nOr replay it with this command:\n")
    print("  .venv/bin/python manage.py dead_letters replay --dependency supplier --reason demo")
    print(f"\nLook at it all: {admin}/overview/")
    if "task_id" in call and "FLOWER_URL" in run:
        print(f"The task in Flower: {run['FLOWER_URL']}/task/{call['task_id']}")
    print("The passwords are in .local/run.env.")


def _requests(purchases: int) -> list[tuple[str, dict[str, Any]]]:
    """Keys and bodies, in a random order."""
    requests = []
    for _ in range(purchases):
        body = {"sku": "sku-1", "quantity": 1, "payment_method": random.choice(_CARDS)}  # noqa: S311
        requests += [(f"demo-{uuid.uuid4()}", body)] * random.randint(1, 3)  # noqa: S311
    random.shuffle(requests)
    return requests


def _send(api: httpx.Client, path: str, key: str, body: dict[str, Any]) -> dict[str, Any]:
    while True:
        answer = api.post(f"/api/v1/{path}", json=body, headers={"Idempotency-Key": key})
        if answer.status_code not in {429, 503}:
            operation: dict[str, Any] = answer.raise_for_status().json()
            return operation
        # What every client does: the same request again, when the API says.
        time.sleep(float(answer.headers["Retry-After"]))


def _follow(api: httpx.Client, ids: set[str]) -> list[dict[str, Any]]:
    """Print how many operations are in each state, each second, until all have ended."""
    print("".join(f"{state:>9}" for state in _STATES))
    while True:
        page = api.get("/api/v1/operations", params={"page_size": 200}).raise_for_status().json()
        operations = [operation for operation in page["results"] if operation["id"] in ids]
        states = Counter(operation["state"] for operation in operations)
        print("".join(f"{states[state]:>9}" for state in _STATES), flush=True)
        if not _OPEN & states.keys():
            return operations
        time.sleep(1)


def _read(file: Path) -> dict[str, str]:
    lines = (line.partition("=") for line in file.read_text().splitlines())
    return {name: "".join(shlex.split(value)) for name, _, value in lines}


if __name__ == "__main__":
    sys.exit(main())
