"""The syntax of ``Idempotency-Key``."""

import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from operations.calling.submission import MAX_KEY_LENGTH
from operations.http.idempotency_key import InvalidKey, parse

pytestmark = pytest.mark.slow

VISIBLE = "".join(chr(code) for code in range(0x21, 0x7F))
BARE = "".join(character for character in VISIBLE if character not in ',;"')


@given(st.text(BARE, min_size=1, max_size=MAX_KEY_LENGTH))
def test_a_bare_key_is_read_unchanged(key: str) -> None:
    assert parse(key) == key


@given(st.text(VISIBLE, min_size=1, max_size=MAX_KEY_LENGTH))
def test_a_quoted_key_equals_the_bare_one(key: str) -> None:
    """Also with characters that need quotes."""
    escaped = key.replace("\\", "\\\\").replace('"', '\\"')
    assert parse(f'"{escaped}"') == key


@pytest.mark.parametrize("parameters", [";a", "; a=1", ';a="x,y";b=?1', ";*k.2=tok/en"])
def test_parameters_after_the_quotes_are_ignored(parameters: str) -> None:
    assert parse(f'"k"{parameters}') == "k"


def test_case_matters_and_surrounding_spaces_do_not() -> None:
    assert parse(" \tKey ") == "Key" != parse("key")


@pytest.mark.parametrize(
    "value",
    [
        None,
        "",
        "  ",
        '""',
        "a b",
        '"a b"',
        "a,b",
        "a, b",
        "a;b",
        'a"b',
        '"',
        '"a',
        'a"',
        '"a"b',
        '"a""b"',
        '"a","b"',
        '"a", "b"',
        '"a";x, "b"',
        '"a";=1',
        '"a";X=1',
        r'"a\b"',
        r'"a\"',
        "é",
        '"é"',
        "\x7f",
        "a\x00b",
        '"a\tb"',
        "k" * (MAX_KEY_LENGTH + 1),
        f'"{"k" * (MAX_KEY_LENGTH + 1)}"',
        '"k" junk',
    ],
)
def test_any_other_value_is_refused(value: str | None) -> None:
    with pytest.raises(InvalidKey):
        parse(value)


@given(st.text())
def test_any_text_is_a_valid_key_or_raises_invalid_key(value: str) -> None:
    try:
        key = parse(value)
    except InvalidKey:
        return
    assert 1 <= len(key) <= MAX_KEY_LENGTH
    assert set(key) <= set(VISIBLE)


def test_two_header_lines_never_become_one_key() -> None:
    """The server joins them by a comma."""
    for first in ("a", '"a"'):
        for second in ("b", '"b"', *string.punctuation):
            with pytest.raises(InvalidKey):
                parse(f"{first},{second}")
            with pytest.raises(InvalidKey):
                parse(f"{first}, {second}")
