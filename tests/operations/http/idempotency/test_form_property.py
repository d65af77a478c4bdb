"""Two overlapping clicks end as one click without the decorator, for random views."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
from django.contrib import messages
from django.contrib.auth.decorators import login_required
from django.contrib.auth.models import Group
from django.db import transaction
from django.http import HttpResponse, StreamingHttpResponse
from django.shortcuts import redirect, render
from django.template.response import TemplateResponse
from django.urls import path

from operations.api import idempotent
from operations.http.idempotency.form_result import FormResult
from operations.models import Operation
from tests.lab.idempotent_site import closing, save, saved
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.http.idempotency.browser import (
    MIDDLEWARE,
    SESSION_ENGINES,
    Browser,
    use_sessions,
    use_templates,
)
from tests.operations.http.idempotency.clicks import waiting_clicks

STORAGES = ["fallback.FallbackStorage", "session.SessionStorage"]


#: The last one makes a durable call.
_calls = []


def welcome() -> None:
    pass


@pytest.fixture(autouse=True)
def _job(site, jobs):
    job = jobs.declare()(welcome)
    _calls.append(lambda: jobs.call(job))


def append(request):
    request.session.setdefault("cart", []).append("ink")
    request.session.modified = True


ACTIONS = {
    "write": lambda _: save(),
    "call": lambda _: _calls[-1](),
    "message": lambda request: messages.info(request, "Saved"),
    "count": lambda request: request.session.update({"n": request.session.get("n", 0) + 1}),
    "append": append,
    "pop": lambda request: request.session.pop("cart", None),
    "new key": lambda request: request.session.cycle_key(),
}
COOKIES = {
    "set": lambda response: response.set_cookie("new", "é; 1"),
    "change": lambda response: response.set_cookie("old", "2"),
    "delete": lambda response: response.delete_cookie("old"),
}
SUCCESSES = {
    "redirect": lambda _: redirect("/thanks"),
    "page": lambda request: render(request, "quiet"),
    "page with messages": lambda request: render(request, "shown"),
    "template": lambda request: TemplateResponse(request, "shown"),
    "stream": lambda _: StreamingHttpResponse([b"a"]),
}
ERRORS = {"4xx": lambda _: HttpResponse(status=400), "exception": lambda _: 1 / 0}


@dataclass
class Story:
    actions: list[str]
    cookies: list[str]
    ending: str
    #: Where the first click is when the second arrives.
    overlap: str
    is_guest: bool
    has_session: bool
    options: dict

    @classmethod
    def of(cls, chance):
        weights = [0.1 if name == "new key" else 1 for name in ACTIONS]
        return cls(
            actions=chance.choices([*ACTIONS], weights, k=chance.randint(1, 5)),
            cookies=chance.sample([*COOKIES], chance.randint(0, 2)),
            ending=chance.choice([*SUCCESSES, "redirect", "template", *ERRORS]),
            overlap=chance.choice(["view", "hook", "after"]),
            is_guest=chance.random() < 0.4,
            has_session=chance.random() < 0.7,
            options=chance.choice([{}, {"field": "once"}]),
        )

    @property
    def ends_login(self):
        """Whether the view has replaced a user's session by the time the second click arrives."""
        has_replaced = "new key" in self.actions and self.overlap != "view"
        return has_replaced and not self.is_guest and self.ending in SUCCESSES

    def respond(self, request):
        for action in self.actions:
            ACTIONS[action](request)
        response = (SUCCESSES | ERRORS)[self.ending](request)
        for cookie in self.cookies:
            COOKIES[cookie](response)
        return response


def prepare(request):
    if request.GET["session"] == "True":
        request.session["cart"] = ["pen"]
    messages.info(request, "Earlier")
    response = HttpResponse()
    response.set_cookie("old", "1")
    return response


def live_through(site, story, click):
    """Return how the browser and the database end."""
    Group.objects.all().delete()
    calls = Operation.objects.count()
    browser = Browser(site, is_guest=story.is_guest)

    def serve(view):
        browser.serve(view, path("prepare", prepare))
        browser.client.get(f"/prepare?session={story.has_session}")

    response = click(browser, serve)
    text = None if response.streaming or response.status_code == 500 else response.text
    cookies = {
        name: getattr(browser.client.cookies.get(name), "value", "") for name in ("old", "new")
    }
    return {
        "response": (response.status_code, response.get("Location"), text),
        "rows": (saved(), Operation.objects.count() - calls),
        "browser": (cookies, browser.session(), browser.load()),
    }


def plainly(story, clicks):
    """Without the decorator, but in the transaction that 0.11.0 has for an error too."""

    def click(browser, serve):
        serve(transaction.atomic(story.respond))
        for _ in range(clicks - 1):
            browser.dropping_responses().submit(once="a" * 32)
        return browser.submit(once="a" * 32)

    return click


def twice(story, key, around=lambda view: view):
    has_paused, may_go_on = threading.Event(), threading.Event()

    def pause(place):
        if story.overlap == place and not has_paused.is_set():
            has_paused.set()
            assert may_go_on.wait(PATIENCE)

    def view(request):
        transaction.on_commit(lambda: pause("hook"))
        pause("view")
        return story.respond(request)

    def click(browser, serve):
        serve(around(idempotent(atomic=True, **story.options)(view)))
        dropping = browser.dropping_responses()
        with ThreadPoolExecutor(2) as pool:
            first = pool.submit(closing, lambda: dropping.submit(once=key))
            wait_until(lambda: has_paused.is_set() or first.done(), every=0.005)
            second = pool.submit(closing, lambda: browser.submit(once=key))
            wait_until(lambda: second.done() or waiting_clicks(), every=0.005)
            may_go_on.set()
        return second.result()

    return click


def check(site, settings, caplog, seed):
    chance = random.Random(seed)
    settings.MIDDLEWARE = MIDDLEWARE
    engine = chance.choice(SESSION_ENGINES)
    use_sessions(settings, engine)
    use_templates(
        settings, quiet="Thanks", shown="{% for each in messages %}{{ each }}{% endfor %}"
    )
    settings.SESSION_SAVE_EVERY_REQUEST = chance.random() < 0.3
    settings.MESSAGE_STORAGE = f"django.contrib.messages.storage.{chance.choice(STORAGES)}"
    story = Story.of(chance)
    if story.ending in ERRORS:
        story.overlap = "after"  # both clicks run, so an overlap would make the result a race
    caplog.clear()
    if story.ends_login and engine != "signed_cookies":
        # Django takes the second click for a guest's, so use the manual's remedy.
        click = twice(story, f"{seed:032}", login_required(login_url="/login"))
        found, plain = (live_through(site, story, each) for each in (click, plainly(story, 1)))
        assert found["response"][:2] == (302, "/login?next=/act"), (seed, story)
        assert found["rows"] == plain["rows"], (seed, story)
        return
    found = live_through(site, story, twice(story, f"{seed:032}"))
    if any(each.msg == "form_not_protected" for each in caplog.records):
        assert story.ending == "stream", story
        return
    clicks = 2 if story.ending in ERRORS else 1
    assert found == live_through(site, story, plainly(story, clicks)), (seed, story)


@pytest.mark.in_ci("*-range(0, 6)")
@pytest.mark.parametrize(
    "seeds",
    [
        range(6),
        range(6, 40),
        # Each change of a setting nests Django's overrides deeper, so one test takes few seeds.
        *(range(n, n + 30) for n in range(40, 400, 30)),
    ],
    ids=str,
)
def test_two_clicks_end_as_one(site, settings, caplog, seeds):
    for seed in seeds:
        check(site, settings, caplog, seed)


@pytest.mark.slow
def test_the_comparison_notices_a_repeat_without_its_cookies(site, settings, caplog, monkeypatch):
    monkeypatch.setattr(FormResult, "_set_cookies", lambda *_: None)
    with pytest.raises(AssertionError, match="browser"):
        test_two_clicks_end_as_one(site, settings, caplog, range(40))
