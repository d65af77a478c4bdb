"""The strict fields."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rest_framework.exceptions import ValidationError

from operations.definitions.fields import IntegerField, TextField

DIGITS = "0123456789"


@given(st.integers(-(10**90), 10**90))
def test_a_whole_number_may_be_a_string(number: int) -> None:
    field = IntegerField()
    assert field.run_validation(number) == field.run_validation(str(number)) == number


@given(st.integers(-(2**53), 2**53))
def test_a_float_without_a_fraction_is_a_whole_number(number: int) -> None:
    """1 and 1.0 are the same in JSON."""
    assert IntegerField().run_validation(float(number)) == number


@given(st.text() | st.text(DIGITS + "+-_ .e٣²\n", min_size=1))
def test_a_string_must_consist_of_decimal_digits(text: str) -> None:
    is_plain = text.removeprefix("-").strip(DIGITS) == "" and text.lstrip("-") != ""
    if is_plain and len(text) <= 100:
        assert IntegerField().run_validation(text) == int(text)
    else:
        with pytest.raises(ValidationError):
            IntegerField().run_validation(text)


@pytest.mark.parametrize("value", [True, False, None, 1.5, 1e300, [], {}, "1" * 101, "1_0", "--1"])
def test_anything_else_is_invalid(value: object) -> None:
    with pytest.raises(ValidationError):
        IntegerField().run_validation(value)


def test_bounds_hold() -> None:
    field = IntegerField(min_value=1, max_value=100)
    assert field.run_validation("100") == 100
    for value in (0, "101", 101.0):
        with pytest.raises(ValidationError):
            field.run_validation(value)


def test_blanks_around_a_text_count_for_its_length() -> None:
    """As clients learn from the OpenAPI document."""
    field = TextField(max_length=5)
    assert field.run_validation(" abc ") == "abc"
    with pytest.raises(ValidationError, match="no more than 5"):
        field.run_validation("  abc ")
