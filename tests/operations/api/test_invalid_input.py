"""Invalid requests are answered with 4xx, and store nothing."""

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from operations.models import IdempotencyRecord, Operation
from tests.operations.api.client import SCRIPTED, Client
from tests.operations.api.expect import problem, status_and_type

pytestmark = pytest.mark.slow

JSON = {"Content-Type": "application/json"}


@pytest.fixture(autouse=True)
def nothing_is_stored(api: Client) -> Iterator[None]:
    """Checked after every test of this file."""
    yield
    assert Operation.objects.filter(owner_id=api.user).count() == 0
    assert IdempotencyRecord.objects.filter(owner_id=api.user).count() == 0


@pytest.mark.parametrize("key", ["", "a b", "a,b", "a;b", 'a"b', '"a', "k" * 256, '""', '"a", "b"'])
def test_a_bad_key_is_refused(api: Client, key: str) -> None:
    problem(api.post(key=key), 400, "idempotency_key_invalid")


def test_a_missing_key_is_refused(api: Client) -> None:
    """The payload does not replace it."""
    problem(api.http.post(SCRIPTED, json={}), 400, "idempotency_key_missing")


@pytest.mark.parametrize("value", [b"\xff", b"\xc3\xa9", b'"\xe9"', b"a\xa0b"])
def test_a_key_with_raw_bytes_is_refused(api: Client, value: bytes) -> None:
    request = api.head("Content-Length: 2").replace(
        b"\r\n\r\n", b"\r\nIdempotency-Key: " + value + b"\r\n\r\n"
    )
    assert status_and_type(api.raw(request + b"{}")) == (400, "idempotency_key_invalid")


@pytest.mark.parametrize("second", ["b", "a", '"b"'])
def test_two_key_headers_are_refused(api: Client, second: str) -> None:
    """Even if they are equal."""
    head = api.head("Idempotency-Key: a", f"Idempotency-Key: {second}", "Content-Length: 2")
    assert status_and_type(api.raw(head + b"{}")) == (400, "idempotency_key_invalid")


def test_a_header_with_an_underscore_is_no_key(api: Client) -> None:
    """WSGI would take ``Idempotency_Key`` for ``Idempotency-Key``."""
    head = api.head("Idempotency_Key: a", "Content-Length: 2")
    assert status_and_type(api.raw(head + b"{}")) == (400, "idempotency_key_missing")


@pytest.mark.parametrize(
    "content",
    [
        b"{",
        b"[]",
        b"null",
        b'"text"',
        b"\xff\xfe",
        b'{"label": "\\u0000"}',
        b'{"label": "\\ud800"}',
        b'{"label": "a", "label": "b"}',
        b'{"number": NaN}',
        b'{"number": 1e999}',
        b'{"extra": %s%s}' % (b"[" * 10_000, b"]" * 10_000),
        b'{"extra": %s}' % (b'{"a":' * 10_000 + b"1" + b"}" * 10_000),
        b"[" * 60_000,
        b'{"number": %s}' % (b"9" * 5000),
        b'{"extra": "\x00"}',
    ],
)
def test_a_malformed_body_is_refused(api: Client, content: bytes) -> None:
    problem(api.post(content=content), 400, "malformed_body")


@pytest.mark.parametrize(
    ("body", "fields"),
    [
        ({"labl": "x"}, {"labl"}),
        ({"labl": "x", "number": "y", "": 1}, {"labl", "number", ""}),
        ({"operation": "x", "expected_versio": 1}, {"operation", "expected_versio"}),
        ({"number": None}, {"number"}),
        ({"number": True, "label": {}}, {"number", "label"}),
        ({"number": [1]}, {"number"}),
        ({"number": 1.5}, {"number"}),
        ({"number": "1e5"}, {"number"}),
        ({"label": "x" * 101}, {"label"}),
        ({"script": "ok"}, {"script"}),
        ({"script": [1, {"a": 1}]}, {"script"}),
    ],
)
def test_invalid_and_unknown_members_are_listed_by_field(
    api: Client, body: dict[str, Any], fields: set[str]
) -> None:
    """All of them at once."""
    assert set(problem(api.post(body=body), 400, "invalid_request")["errors"]) == fields


@pytest.mark.parametrize("query", ["dry=1", "a", "=", "format=xml", "a=%00", "expected_version=1"])
def test_query_parameters_of_a_post_are_refused(api: Client, query: str) -> None:
    """A client that sends ``dry=1`` does not want the operation to run."""
    problem(api.post(f"{SCRIPTED}?{query}"), 400, "invalid_request")


@pytest.mark.parametrize(
    "content_type",
    [
        "text/plain",
        "application/x-www-form-urlencoded",
        "multipart/form-data; boundary=x",
        "application/xml",
        "application/json; charset=utf-16",
        "application/json; charset=utf-8; charset=latin-1",
        "application/json; version=2",
        "application/problem+json",
        "application/merge-patch+json",
        "*/*",
        "application/*",
        "*/json",
        "json",
        "",
        "application/json, application/json",
        "application/json; charset",
        "x" * 300,
    ],
)
def test_another_content_type_than_json_is_refused(api: Client, content_type: str) -> None:
    answer = api.post(content=b'{"label": "x"}', headers={"Content-Type": content_type})
    problem(answer, 415, "unsupported_media_type")


@pytest.mark.parametrize(
    "charset",
    ["utf-8", '"utf-8"', "UTF8", "us-ascii", "ISO-8859-1", '"latin-1"', "windows-1252"],
)
def test_a_charset_matters_only_if_the_body_is_not_utf_8(api: Client, charset: str) -> None:
    headers = {"Content-Type": f"application/json; charset={charset}"}
    read = api.post(content='{"é": 1}'.encode(), headers=headers)
    assert set(problem(read, 400, "invalid_request")["errors"]) == {"é"}
    latin = api.post(content='{"é": 1}'.encode("latin-1"), headers=headers)
    problem(latin, 415, "unsupported_media_type")


@pytest.mark.parametrize("number", ["1_0", "+1", " 1", "1 ", "1.0", "٣", "", "0x1", "1e2", True])
def test_a_number_that_only_python_accepts_is_refused(api: Client, number: Any) -> None:
    """Another parser may read it differently."""
    assert problem(api.post(body={"number": number}), 400, "invalid_request")["errors"]["number"]


@pytest.mark.parametrize("coding", ["gzip", "br", "identity, gzip", "x"])
def test_compressed_bodies_are_refused(api: Client, coding: str) -> None:
    answer = api.post(content=b"{}", headers={"Content-Encoding": coding})
    problem(answer, 415, "unsupported_media_type")


@pytest.mark.req("B9")
def test_a_body_above_the_limit_is_refused(api: Client) -> None:
    """With Content-Length or chunked, just above the limit or far above."""
    for size in (64 * 1024 + 1, 1_000_000):
        body = b'{"label": "%s"}' % (b"x" * (size - 13))
        problem(api.post(content=body), 413, "body_too_large")
        headers = {"Idempotency-Key": "k", **JSON}
        chunks = (body[i : i + 9000] for i in range(0, len(body), 9000))
        problem(api.http.post(SCRIPTED, content=chunks, headers=headers), 413, "body_too_large")


@settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    body=st.binary(max_size=200), kind=st.sampled_from(["application/json", "text/plain", "a/b;c"])
)
def test_no_body_causes_a_server_error(api: Client, body: bytes, kind: str) -> None:
    answer = api.post(content=body + b"x", headers={"Content-Type": kind}, key="k")
    assert answer.status_code in (400, 415)
