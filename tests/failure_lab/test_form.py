"""The shop's form, while browsers send it again and web processes are killed.

Each page has a text of its own, so the table of reviews shows how often a submission has run.
"""

import hashlib
import random
import re
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import httpx
import pytest

from deploy.local.ports import HOST
from inventory.models import Product, Review
from operations.http.idempotency.second_click import PLACES
from operations.models import StoredResponse
from tests.failure_lab.forms.gate import closed_gate
from tests.failure_lab.seed import SEED
from tests.failure_lab.web_servers import add_server
from tests.inventory.shop_tasks import review_calls
from tests.lab.crash import Crash
from tests.lab.processes import answers
from tests.lab.threads import together
from tests.lab.waiting import PATIENCE, wait_until
from tests.lab.without_guard.removal import remove_guards

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("early_resend")]

FORM, WITH_PHOTO = "/shop/reviews/new", "/shop/reviews/with-photo"
#: As behind a proxy, both processes have one host name.
HEADERS = {"Host": "localhost", "Connection": "close", "Sec-Fetch-Mode": "navigate"}
FAULTS = (
    *("simultaneous_clicks", "double_click", "too_many_clicks", "response_lost"),
    *("killed_before_commit", "killed_while_click_waits", "waiting_click_killed"),
    "killed_under_load",
)


class Visitors:
    """Browsers of two web processes. Each fault loads a new page, and hits the first process."""

    def __init__(self, http, stack, path, ports, chance):
        self.http, self.stack, self.path, self.ports = http, stack, path, ports
        self.chance = chance
        #: The hidden fields and the cookie of each page, by its text.
        self.pages = {}
        # Django keeps an upload of this size in a temporary file.
        self.photo = chance.randbytes(3_000_000) if path == WITH_PHOTO else None

    def load(self, text):
        page = self.http.send(httpx.Request("GET", self.url(1), headers=HEADERS))
        hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]+)"', page.text))
        self.pages[text] = hidden, f"csrftoken={page.cookies['csrftoken']}"

    def url(self, api):
        return f"http://{HOST}:{self.ports[api]}{self.path}"

    def submission(self, text, api):
        """Like a browser, it gives each upload another boundary."""
        hidden, cookie = self.pages[text]
        fields, files = {**hidden, "product": "pen", "text": text}, None
        if self.photo:
            fields["checksum"] = hashlib.sha256(self.photo).hexdigest()
            files = {"photo": ("pen.jpg", self.photo)}
        headers = HEADERS | {"Cookie": cookie}
        return httpx.Request("POST", self.url(api), data=fields, files=files, headers=headers)

    def click(self, text, api=0):
        """Return "ran", "replayed" or "in progress", or None if the server has failed."""
        with suppress(httpx.TransportError):
            response = self.http.send(self.submission(text, api))
            assert response.status_code in (202, 302, 503), response.text
            if response.status_code == 202:
                assert "still being processed" in response.text
                return "in progress"
            if response.status_code == 302:
                assert response.headers["Location"] == "/shop/reviews"
                assert response.cookies["messages"]
                return "replayed" if "Idempotent-Replayed" in response.headers else "ran"
        return None

    def click_until_thanked(self, text, api):
        wait_until(lambda: self.click(text, api) in ("ran", "replayed"), every=0.1)

    @contextmanager
    def abandoned_click(self, text, *, share=1.0):
        """Send this share of the body, and hang up at the end of the block."""
        request = self.submission(text, 0)
        lines = [f"POST {self.path} HTTP/1.1", *map(": ".join, request.headers.items()), "", ""]
        body = request.read()
        with socket.create_connection((HOST, self.ports[0]), PATIENCE) as connection:
            connection.sendall("\r\n".join(lines).encode() + body[: int(len(body) * share)])
            yield connection

    def simultaneous_clicks(self, text):
        together(6, lambda number: self.click_until_thanked(text, number % 2))

    def double_click(self, text):
        """The browser drops its first request. Under ASGI, Django then cancels that task."""
        with ThreadPoolExecutor() as pool, closed_gate(self.stack) as gate:
            with self.abandoned_click(text):
                gate.wait_for(running=1)
            second = pool.submit(self.click, text)
            gate.wait_for(running=1, waiting=1)
        assert second.result() == "replayed"

    def too_many_clicks(self, text):
        """The places are shared by both processes, which still serve other pages."""
        with ThreadPoolExecutor(1 + PLACES) as pool, closed_gate(self.stack) as gate:
            clicks = [pool.submit(self.click, text, number % 2) for number in range(1 + PLACES)]
            gate.wait_for(running=1, waiting=PLACES)
            assert [self.click(text, api) for api in (0, 1)] == ["in progress"] * 2
            assert answers(self.url(0))
        assert Counter(each.result() for each in clicks) == {"ran": 1, "replayed": PLACES}

    def response_lost(self, text):
        """The browser hangs up as the response arrives, and then the process dies too."""
        with self.abandoned_click(text) as connection:
            assert connection.recv(12) == b"HTTP/1.1 302"
        self.restart()

    def upload_cut_off(self, text):
        with self.abandoned_click(text, share=0.5) as connection:
            connection.shutdown(socket.SHUT_WR)
            assert connection.recv(12) != b"HTTP/1.1 302"

    def killed_before_commit(self, text):
        """The key, the review and its job are written by then."""
        rows = StoredResponse.objects.count()
        crash = Crash(self.stack)
        crash.arm("accept.stored")
        assert self.click(text) is None
        crash.wait("accept.stored")
        assert not Review.objects.filter(text=text).exists()
        assert StoredResponse.objects.count() == rows
        self.restart()

    def killed_while_click_waits(self, text):
        """The second click takes over, and its user notices nothing."""
        with ThreadPoolExecutor() as pool, closed_gate(self.stack) as gate:
            pool.submit(self.click, text)
            gate.wait_for(running=1)
            second = pool.submit(self.click, text, 1)
            gate.wait_for(running=1, waiting=1)
            self.stack.apis[0].kill()
            gate.wait_for(running=1, waiting=0)
        assert second.result() == "ran"
        self.stack.apis[0].start()

    def waiting_click_killed(self, text):
        """Its place becomes free."""
        with ThreadPoolExecutor() as pool, closed_gate(self.stack) as gate:
            first = pool.submit(self.click, text, 1)
            gate.wait_for(running=1)
            pool.submit(self.click, text)
            gate.wait_for(running=1, waiting=1)
            self.stack.apis[0].kill()
            gate.wait_for(running=1, waiting=0)
        assert first.result() == "ran"
        self.stack.apis[0].start()

    def killed_under_load(self, text):
        texts = [f"{text}-{number}" for number in range(6)]
        for each in texts:
            self.load(each)
        with ThreadPoolExecutor(2) as pool:
            browsers = pool.map(self.simultaneous_clicks, texts)
            wait_until(Review.objects.filter(text__in=texts).exists, every=0.005)
            time.sleep(self.chance.uniform(0, 0.2))
            self.restart()
            list(browsers)

    def restart(self):
        self.stack.apis[0].kill()
        self.stack.apis[0].start()


def review_during(stack, faults, *, server="wsgi", path=FORM):
    """Send reviews while these faults happen in a random order, and assert the invariants."""
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    chance = random.Random(SEED)
    Product.objects.create(sku="pen", price_minor=1, currency="eur", available=0)
    Crash(stack)
    stack.add_celery_worker(env={"CRASH_DIR": ""}, wait=False)  # no crash point kills it
    stack.env["STOREFRONT"] = "1"
    stack.env["EXTRA_APPS"] += ",tests.failure_lab.forms"
    ports = [add_server(stack, server) for _ in range(2)]
    for process in stack.apis:
        process.wait_ready()
    with httpx.Client(timeout=PATIENCE) as http:
        visitors = Visitors(http, stack, path, ports, chance)
        for turn, fault in enumerate(chance.sample(faults, len(faults))):
            visitors.load(text := f"{fault}-{turn}")
            getattr(visitors, fault)(text)
            visitors.click_until_thanked(text, api=1)

    rows = {str(id): text for id, text in Review.objects.values_list("id", "text")}
    assert Counter(rows.values()) == dict.fromkeys(visitors.pages, 1), "a review is not saved once"
    if path == WITH_PHOTO:
        assert Product.objects.get().available == len(rows), "a photo is not counted"
    jobs, reviewed = review_calls()
    assert reviewed == sorted(rows)
    wait_until(lambda: not jobs.exclude(state="done").exists())
    assert not Review.objects.filter(verified=None).exists()


def test_a_waiting_click_gets_the_first_redirect_or_takes_over(stack):
    review_during(stack, ["double_click", "killed_while_click_waits"])


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("early_resend")
@pytest.mark.parametrize("server", ["wsgi", "asgi"])
@pytest.mark.parametrize("path", [FORM, WITH_PHOTO], ids=["plain", "upload and lease"])
def test_each_page_saves_one_review_and_starts_one_job(stack, server, path):
    faults = FAULTS if path == FORM else (*FAULTS, "upload_cut_off")
    review_during(stack, faults, server=server, path=path)


@pytest.mark.release
def test_clicks_wait_behind_a_pooler(stack, pooler):
    """The first request and each waiting click occupy a session, so one is left for all others."""
    stack.env |= {"DATABASE_URL": pooler(2 + PLACES).url, "DATABASE_POOLED": "1"}
    review_during(stack, FAULTS)


@pytest.mark.release
def test_without_the_decorator_a_lost_response_leaves_two_reviews(stack):
    remove_guards(stack, "form decorator")
    with pytest.raises(AssertionError, match="is not saved once"):
        review_during(stack, ["response_lost"])
