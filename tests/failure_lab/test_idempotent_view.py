"""The shop's ``@idempotent`` ViewSet, while clients resend and web processes are killed.

Each review has its key as its text, so the table shows how often a request has run.
"""

import json
import random
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from inventory.models import Product, Review
from operations.models import StoredResponse
from tests.failure_lab.seed import IS_CHAOS, SEED
from tests.inventory.shop_tasks import review_calls
from tests.lab.crash import Crash
from tests.lab.threads import together
from tests.lab.waiting import wait_until
from tests.lab.without_guard.removal import remove_guards
from tests.operations.api.client import new_client

pytestmark = pytest.mark.slow

PATH = "/api/v1/reviews"
FAULTS = ("simultaneous_repeats", "response_lost", "killed_before_commit", "killed_under_load")


class Reviewers:
    """Clients of two web processes. Each fault takes a new key, and hits the first process."""

    def __init__(self, stack, client, crash, chance):
        self.stack, self.client, self.crash, self.chance = stack, client, crash, chance
        #: The bodies of the successful responses, by key.
        self.told = defaultdict(set)

    def send(self, key, api=0):
        """Return whether the request has succeeded."""
        with suppress(httpx.TransportError):
            url = self.stack.api_urls[api] + PATH
            response = self.client.post(url, {"sku": "pen", "text": key}, key=key)
            assert response.status_code in (201, 409, 503), response.text
            if response.is_success:
                self.told[key].add(response.text)
                return True
        return False

    def simultaneous_repeats(self, key):
        together(6, lambda number: wait_until(lambda: self.send(key, number % 2), every=0.1))

    def response_lost(self, key):
        """The client hangs up as the response arrives, and then the process dies too."""
        body = json.dumps({"sku": "pen", "text": key}).encode()
        lines = "Content-Type: application/json", f"Content-Length: {len(body)}"
        request = self.client.head(*lines, f"Idempotency-Key: {key}", path=PATH) + body

        def is_saved():
            with self.client.connect() as connection:
                connection.sendall(request)
                connection.recv(1)
            return Review.objects.filter(text=key).exists()

        wait_until(is_saved)
        self.restart()

    def killed_before_commit(self, key):
        """The key, the review and its job are written by then."""
        self.crash.arm("accept.stored")
        armed = Path(self.stack.env["CRASH_DIR"], "accept.stored")
        wait_until(lambda: self.send(key) or not armed.exists())
        self.crash.wait("accept.stored")
        left = [*Review.objects.filter(text=key), *StoredResponse.objects.filter(key=key)]
        assert not left, "a killed request has left rows"
        self.restart()

    def killed_under_load(self, key):
        with ThreadPoolExecutor(2) as pool:
            clients = pool.map(self.simultaneous_repeats, [f"{key}-{n}" for n in range(10)])
            wait_until(lambda: f"{key}-0" in self.told, every=0.005)
            time.sleep(self.chance.uniform(0, 0.2))
            self.restart()
            list(clients)

    def restart(self):
        self.stack.apis[0].kill()
        self.stack.apis[0].start()


def review_during(stack, faults):
    """Send reviews while these faults happen in a random order, and assert the invariants."""
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    chance, crash = random.Random(SEED), Crash(stack)
    stack.env["SEKALI_RATE_LIMIT"] = "1000000"
    Product.objects.create(sku="pen", price_minor=1, currency="eur")
    stack.add_celery_worker(env={"CRASH_DIR": ""}, wait=False)  # no crash point kills it
    stack.start(apis=2, workers=0, dispatchers=0, sandbox=False)
    with new_client(stack.api_url) as client:
        # As behind a proxy, both processes have one host name. Threads share no connection.
        client.http.headers.update({"Host": "localhost", "Connection": "close"})
        reviewers = Reviewers(stack, client, crash, chance)
        for turn, fault in enumerate(chance.sample(faults, len(faults))):
            key = f"{fault}-{turn}"
            getattr(reviewers, fault)(key)
            wait_until(lambda key=key: reviewers.send(key, api=1))

    rows = {str(id): text for id, text in Review.objects.values_list("id", "text")}
    assert Counter(rows.values()) == dict.fromkeys(reviewers.told, 1), "a review is not saved once"
    assert {json.loads(body)["id"]: key for key, (body,) in reviewers.told.items()} == rows
    jobs, reviewed = review_calls()
    assert reviewed == sorted(rows)
    wait_until(lambda: not jobs.exclude(state="done").exists())
    assert not Review.objects.filter(verified=None).exists()


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("early_resend")
def test_each_request_saves_one_review_and_starts_one_job(stack):
    review_during(stack, FAULTS * (20 if IS_CHAOS else 1))


@pytest.mark.parametrize(
    ("guard", "fault", "damage"),
    [
        ("view key", "response_lost", "is not saved once"),
        pytest.param(
            "view transaction", "killed_before_commit", "has left rows", marks=pytest.mark.release
        ),
    ],
)
def test_without_a_guard_the_damage_is_found(stack, guard, fault, damage):
    remove_guards(stack, guard)
    with pytest.raises(AssertionError, match=damage):
        review_during(stack, [fault])
