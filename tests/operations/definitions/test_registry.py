"""Declaring kinds."""

from datetime import timedelta
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured

from operations import operation
from operations.definitions import UnknownKind, registry
from tests.operations.definitions.declared import Input, declare

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"name": ""}, "1 to 100 visible"),
        ({"name": "x" * 101}, "1 to 100 visible"),
        ({"name": "naïve"}, "1 to 100 visible"),
        ({"name": "two words"}, "1 to 100 visible"),
        ({"soft_time_limit": 20, "time_limit": 20}, "must be below"),
        ({"max_retries": -1}, "negative"),
        ({"retry_backoff": ()}, "above 0"),
        ({"retry_backoff": (1, 0)}, "above 0"),
        ({"retry_backoff": -1}, "factor"),
        ({"order": "lifo"}, "lifo"),
        ({"order": "fifo"}, "needs a resource"),
        (
            {"order": "fifo", "resource": "{id}", "on_dead": "stop"},
            "neither 'continue' nor 'block'",
        ),
        ({"on_dead": "block"}, "needs order='fifo'"),
        ({"key_retention": timedelta(0)}, "positive"),
        ({"resource": "x:{nobody}"}, "nobody"),
        ({"incidental": ["nothing"]}, "nothing"),
        ({"unique": "{id}"}, "unique names 'id'"),
        ({"aliases": "old"}, "takes a list"),
        ({"aliases": ["scripted.local"]}, "twice"),
        ({"concurrency": 0}, "from 1"),
        ({"concurrency": 2}, "needs a resource"),
        ({"cron": "61 * * * *"}, "not valid"),
        ({"cron": "0 0 30 2 *"}, "not valid"),
        ({"cron": "* * * * *", "timezone": "Mars/Olympus"}, "IANA"),
        ({"cron": "* * * * *", "every": timedelta(1)}, "either"),
        ({"every": 30}, "timedelta"),
        ({"every": timedelta(1)}, "'name' needs a default"),
    ],
)
def test_an_option_that_cannot_work_raises_at_once(options: dict[str, Any], said: str) -> None:
    with pytest.raises(ImproperlyConfigured, match=said):
        declare(**options)


@pytest.mark.parametrize(
    ("options", "limits"),
    [
        ({"time_limit": 1200}, (1170, 1200)),
        ({"time_limit": 70}, (60, 70)),
        ({"time_limit": 5}, (4, 5)),
        ({"soft_time_limit": 1200}, (1200, 1230)),
        ({"soft_time_limit": 5}, (5, 90)),
    ],
)
def test_one_time_limit_moves_the_other(options, limits):
    kind = declare(**options)
    assert (kind.soft_time_limit, kind.time_limit) == limits


@pytest.mark.quick
def test_a_kind_is_declared_once() -> None:
    declare()
    with pytest.raises(ImproperlyConfigured, match="twice"):
        declare()


@pytest.mark.quick
def test_an_unknown_kind_has_its_own_error() -> None:
    with pytest.raises(UnknownKind):
        registry.get("no.such")


@pytest.mark.quick
def test_the_decorated_function_stays_callable() -> None:
    @operation("test.callable", serializer=Input)
    def handler(claim: Any, payload: Any) -> str:
        return "called"

    assert handler(None, {}) == "called"


@pytest.mark.parametrize("name", ["x" * 300, "é" * 200, "日本" * 100, "a" * 248 + "é" * 4])
def test_a_long_name_of_a_resource_is_cut_and_stays_distinct(name: str) -> None:
    """The limit is in bytes."""
    kind = declare(resource="thing:{name}")

    def of(text: str) -> str:
        return kind.resource_of(id=1, owner=1, payload={"name": text})

    assert len(of(name).encode()) <= 255
    assert of(name) != of(name + "x")
    assert of(name) == of(name)
