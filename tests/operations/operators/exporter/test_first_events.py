"""The first events of their kind are alerted, too.

``rate()`` and ``increase()`` do not count the value with which a series begins.
"""

import re

import pytest

from deploy.local import TREE
from operations.operators.dead_letters import drift
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.operations.operators.exporter.scrape import Scrape, count_apart

pytestmark = pytest.mark.release

LOCAL, SPLIT = "scripted.local", "scripted.split"
_RULES = (TREE / "deploy" / "prometheus" / "rules.yml").read_text()
#: These need no series of their own: a sum over all outcomes, of which one is always there, and
#: requests, whose alert waits for 5 minutes of errors.
_OTHERS = {
    ("sekali_attempts_total", ""),
    ("sekali_http_requests_total", ""),
    ("sekali_http_requests_total", 'status=~"5.."'),
}
#: Metrics with their matchers.
WATCHED = set(re.findall(r"(?:rate|increase)\((\w+)(?:\{(.*?)\})?\[", _RULES)) - _OTHERS

Series = tuple[str, frozenset[tuple[str, str]]]


def watched(scrape: Scrape) -> dict[Series, float]:
    """The series that an alert reads by rate() or increase(), with their values."""
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for sample in scrape.samples
        if any(sample.name == name and _matches(text, sample.labels) for name, text in WATCHED)
    }


def _matches(matchers: str, labels: dict[str, str]) -> bool:
    parts = re.findall(r'(\w+)(=~|!=|=)"(.*?)"', matchers)
    return all(
        (re.fullmatch(value, labels[name]) is None) == (op == "!=") for name, op, value in parts
    )


def test_no_series_of_an_alert_begins_with_its_first_events(stack: Stack) -> None:
    """Each has been there with 0 before."""
    count_apart(stack)
    stack.start(apis=0, sandbox=False)
    url = stack.add_exporter()
    new = Scrape(url)
    before = watched(new)
    assert {name for name, _ in WATCHED} == {name for name, _ in before}
    assert set(before.values()) == {0}

    for number in range(3):
        accept(LOCAL, script=["kill", "ok"], number=number)
    accept(SPLIT, script=["dependency", "ok"])
    accept(SPLIT, script=["payload"])
    drift.report(LOCAL, "Differs", "a subject", "a message")
    for _ in range(3):
        accept(SPLIT, script=["payload"])

    def events() -> list[float]:
        scrape = Scrape(url)
        return [
            scrape.sum("sekali_attempts_total", outcome="lost"),
            scrape.sum("sekali_attempts_total", dependency="sandbox"),
            scrape.sum("sekali_dead_letters_total"),
        ]

    wait_until(lambda: events() == [3, 1, 5], timeout=40)
    after = watched(Scrape(url))
    assert len(after) > len(before) / 2
    assert {series for series, value in after.items() if value} <= before.keys()
