"""The strict JSON parser."""

import contextlib
import json
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from rest_framework.exceptions import ParseError

from operations.http.json_parser import MAX_DEPTH, load

pytestmark = pytest.mark.slow

TEXT = st.text(st.characters(exclude_characters="\x00", exclude_categories=["Cs"]))
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(10**30), 10**30)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=10,
)


@settings(derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.dictionaries(TEXT, VALUES, max_size=4), st.booleans())
def test_any_json_object_is_read(value: dict[str, Any], ascii_only: bool) -> None:
    """Escaped or not."""
    assert load(json.dumps(value, ensure_ascii=ascii_only).encode()) == value


@pytest.mark.parametrize(
    ("body", "why"),
    [
        (b'{"a": "\xff"}', "UTF-8"),
        ('{"a": "é"}'.encode("latin-1"), "UTF-8"),
        ('{"a": 1}'.encode("utf-16"), "UTF-8"),
        (b'\xef\xbb\xbf\xef\xbb\xbf{"a": 1}', "BOM"),
        (b"\xef\xbb\xbf", "not JSON"),
        (b"", "not JSON"),
        (b" ", "not JSON"),
        (b"{", "not JSON"),
        (b"{'a': 1}", "not JSON"),
        (b'{"a": 1,}', "not JSON"),
        (b'{"a": 1} x', "not JSON"),
        (b'{"a": "\n"}', "not JSON"),
        (b"[]", "object"),
        (b"1", "object"),
        (b'"a"', "object"),
        (b"null", "object"),
        (b'{"a": 1, "a": 1}', "twice"),
        (b'{"a": 1, "\\u0061": 2}', "twice"),
        (b'{"a": {"b": 1, "c": 2, "b": 1}}', "twice"),
        (b'{"a": NaN}', "NaN"),
        (b'{"a": Infinity}', "Infinity"),
        (b'{"a": [-Infinity]}', "Infinity"),
        (b'{"a": 1e999}', "too large"),
        (b'{"a": -1e999}', "too large"),
        (b'{"a": %s}' % (b"9" * 101), "digits"),
        (b'{"a": %s}' % (b"9" * 10_000), "digits"),
        (b'{"a": "\\u0000"}', "NUL"),
        (b'{"a\\u0000": 1}', "NUL"),
        (b'{"a": ["x", {"y": "\\u0000"}]}', "NUL"),
        (b'{"a": "\\ud800"}', "surrogate"),
        (b'{"a": "\\udc00\\ud800"}', "surrogate"),
        (b'{"\\ud83d": 1}', "surrogate"),
        (b'{"a": "\xed\xa0\x80"}', "UTF-8"),
        (b'{"a": %s%s}' % (b"[" * 10_000, b"]" * 10_000), "deeper"),
        (b'{"a": %s%s}' % (b"[" * MAX_DEPTH, b"]" * MAX_DEPTH), "deeper"),
        (b'{"a":' * 10_000 + b"1" + b"}" * 10_000, "deeper"),
    ],
)
def test_an_ambiguous_or_malformed_body_is_refused(body: bytes, why: str) -> None:
    """With the reason."""
    with pytest.raises(ParseError, match=why):
        load(body)


def test_nesting_up_to_the_limit_and_surrogate_pairs_are_accepted() -> None:
    inner = b"[" * (MAX_DEPTH - 1) + b"]" * (MAX_DEPTH - 1)
    assert load(b'{"a": %s, "b": "\\ud83d\\ude00"}' % inner)["b"] == "😀"


@settings(derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.binary())
def test_any_bytes_are_read_or_raise_a_parse_error(body: bytes) -> None:
    with contextlib.suppress(ParseError):
        load(body)
