"""The soak's checker tells a leak from threads that start when they are needed."""

from types import SimpleNamespace

import pytest

from tests.failure_lab.checker import nothing_grows

#: The threads of a dispatcher that stands by, and then takes over.
TAKEOVER = [2] * 10 + [7] * 2 + [8] * 5


def violations(name, values):
    series = [(10.0 * number, value) for number, value in enumerate(values)]
    return list(nothing_grows(SimpleNamespace(usage={name: series}, threads={})))


def test_a_dispatcher_that_takes_over_has_no_leak():
    assert violations("dispatcher-2 threads", TAKEOVER) == []


@pytest.mark.parametrize(
    ("name", "values", "violation"),
    [
        ("dispatcher-1 threads", range(8, 25), "dispatcher-1 threads grew by 11, to 24"),
        ("dispatcher-1 threads", range(8, 18), "dispatcher-1 threads grew by 6, to 17"),
        ("exporter threads", TAKEOVER, "exporter threads grew by 6, to 8"),
    ],
)
def test_other_growth_is_a_leak(name, values, violation):
    assert violations(name, values) == [violation]


def test_the_api_may_start_its_threads_late():
    assert violations("api-2 child threads", [5, 5, *[6] * 7, 9, *[11] * 5]) == []
    assert violations("api-2 child threads", range(5, 20)) != []  # the negative control
