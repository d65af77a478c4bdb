"""Options that have one meaning are accepted. Any other value gets a message that names them."""

from datetime import timedelta

import pydantic
import pytest
from django.core.exceptions import ImproperlyConfigured

from operations import operation, testing
from operations.definitions.rate import parse_rate
from operations.engine.definitions.registration import Options
from operations.operators.diagnostics import checks
from tests.operations.definitions.declared import Input, declare
from tests.operations.running.attempts.running import row

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

ODD = [
    *(0, -1, 1.5, 10**30, float("nan"), True, "x", "{", "5", b"x", [], ["x"], [1], [[]], [None]),
    *({"a": 1}, timedelta(1), [timedelta(1)], object(), int, [int], ValueError("x"), print, ...),
]


@pytest.mark.parametrize("option", sorted(Options.__optional_keys__ | {"serializer"}))
def test_a_value_is_accepted_or_its_option_is_named(option):
    for n, value in enumerate([*ODD, Input(), Input(many=True), pydantic.BaseModel]):
        message = option
        try:
            operation(f"t.odd{n}", **{option: value})(lambda: None)
        except ImproperlyConfigured as error:
            message = str(error)
        assert option in message or "Operation kind 'x'" in message, value  # an alias


@pytest.mark.parametrize(
    ("given", "held"),
    [
        ({"time_limit": timedelta(minutes=20)}, {"time_limit": 1200, "soft_time_limit": 1170}),
        ({"soft_time_limit": timedelta(seconds=5)}, {"soft_time_limit": 5}),
        ({"retry_backoff": [timedelta(minutes=1), 90]}, {"retry_backoff": (60, 90)}),
        ({"autoretry_for": OSError}, {"autoretry_for": (OSError,)}),
        ({"autoretry_for": [(OSError, KeyError)]}, {"autoretry_for": (OSError, KeyError)}),
    ],
)
def test_another_spelling(given, held):
    assert vars(declare(**given)).items() >= held.items()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("text", "rate"),
    [
        ("10/min", (10, 60)),
        ("1000/day", (1000, 86_400)),
        ("5 / Second", (5, 1)),
        ("100/15m", (100, 900)),
        *((text, None) for text in ("10/ms", "10/M", "10/month", "10/0s", "10")),
    ],
)
def test_rates(text, rate):
    assert parse_rate(text) == rate


@pytest.mark.quick
def test_a_misspelt_option_gets_a_suggestion():
    with pytest.raises(ImproperlyConfigured, match=r"'max_retry'\. Did you mean 'max_retries'"):
        declare(max_retry=3)


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("error", "max_retries", "attempts"),
    [(KeyError, None, 3), (ConnectionError, None, 5), (KeyError, 10, 11), (ConnectionError, 0, 1)],
)
def test_explicit_max_retries_applies_to_any_exception(error, max_retries, attempts):
    @operation("t.flaky", max_retries=max_retries)
    def flaky():
        raise error

    handle = flaky.enqueue()
    testing.drain(skip_waits=True, raise_errors=False)
    assert (row(handle).state, row(handle).attempts) == ("dead", attempts)


@pytest.mark.parametrize("option", ["unique", "resource", "rate_key"])
def test_a_check_refuses_a_parameters_name_without_braces(option):
    for n, template in enumerate(["{product_id}", "products", "product_id"]):
        assert checks.check_templates() == []
        operation(f"t.{n}", rate="1/s", **{option: template})(lambda product_id: None)  # noqa: ARG005
    (error,) = checks.check_templates()
    assert (error.id, error.is_serious()) == ("operations.E020", True)
    assert f"{option}='{{product_id}}'" in error.hint
