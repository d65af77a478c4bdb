"""Requests are compared by their content, and the view can still read all of it."""

import hashlib
import io
import itertools
import tracemalloc

import pytest
from asgiref.sync import async_to_sync
from django.core.files.uploadedfile import SimpleUploadedFile
from django.core.handlers.asgi import ASGIHandler
from django.test.client import encode_multipart
from httpx import ASGITransport, AsyncClient
from rest_framework.response import Response

from operations.definitions import seals
from operations.models import StoredResponse
from tests.lab.idempotent_site import JSON, code_of, is_replay, save, saved

pytestmark = pytest.mark.slow

FORM = "application/x-www-form-urlencoded"
RAW = "application/octet-stream"


def upload(boundary="one", content=b"abc", name="a.csv", title="t", **more):
    fields = {"title": title, "file": SimpleUploadedFile(name, content), **more}
    return encode_multipart(boundary, fields), f"multipart/form-data; boundary={boundary}"


SAME = [
    (('{"a": 1, "b": {"c": "é", "d": 0}}',), ('{"b":{"d":-0.0,"c":"\\u00e9"},"a":10e-1}',)),
    (('["\\u0000", "\\ud800", 1e999999999999]',), ('["\\u0000","\\ud800",10e999999999998]',)),
    (("a=1&b=x+y", FORM), ("b=x%20y&a=1&csrfmiddlewaretoken=new", FORM)),
    (upload("one"), upload("two", csrfmiddlewaretoken="new")),
    (("[" * 100_000,), ("[" * 100_000,)),
    ((b"\0\xff", RAW), (b"\0\xff", RAW)),
]
DIFFERENT = [
    *(
        ((one,), (other,))
        for one, other in [
            ("[0.1]", "[0.10000000000000000001]"),
            ("[10]", "[1]"),
            ("[-1]", "[1]"),
            ("[1]", '["1"]'),
            ("[1]", "[true]"),
            ("[1, 2]", "[2, 1]"),
            ("{}", "[]"),
            ('{"a": 1, "a": 2}', '{"a": 2, "a": 1}'),
            ("{bad", "{worse"),
        ]
    ),
    (("a=1&a=2", FORM), ("a=2&a=1", FORM)),
    (("a=%FE", FORM), ("a=%FF", FORM)),
    (upload(), upload(content=b"abd")),
    (upload(), upload(name="b.csv")),
    (upload(), upload(title="u")),
    (("a", "multipart/form-data"), ("b", "multipart/form-data")),
    ((b"a", RAW), (b"b", RAW)),
]
READERS = {
    "nothing": lambda _: None,
    "body": lambda request: request.body,
    "stream": lambda request: request.stream.read(),
    "line": lambda request: request.stream.readline(),
    "data": lambda request: str(request.data),
    "files": lambda request: [file.read() for file in request.FILES.values()],
    "djangos_form": lambda request: request._request.POST,
}


def parsing_middleware(get_response):
    return lambda request: request.POST is None or get_response(request)


@pytest.mark.quick
def test_content_is_compared_and_not_its_encoding(site):
    site.serve()
    for number, (first, second) in enumerate(SAME + DIFFERENT):
        statuses = [site.send(*each, key=str(number)).status_code for each in (first, second)]
        assert statuses == [201, 201 if number < len(SAME) else 422], (first, second)
    assert saved() == len(SAME + DIFFERENT)


@pytest.mark.quick
def test_stored_requests_keep_their_ids_and_fingerprints(site, monkeypatch):
    """A change of these values would refuse or repeat requests across a deploy."""
    monkeypatch.setattr(seals, "seal", lambda plain: plain)  # a seal has a random salt
    site.serve()
    for number, (first, _) in enumerate(SAME):
        site.send(*first, key=str(number) * 32, user=None)
    rows = list(StoredResponse.objects.order_by("key").values_list("id", "fingerprint"))
    assert hashlib.sha256(repr(rows).encode()).hexdigest()[:12] == "7c2730ef4911"


@pytest.mark.parametrize("size", [3, 3000])
@pytest.mark.parametrize("guard_reads", ["nothing", "data", "body", "line"])
def test_a_key_does_not_change_what_the_view_can_read(site, settings, size, guard_reads):
    settings.FILE_UPLOAD_MAX_MEMORY_SIZE = settings.DATA_UPLOAD_MAX_MEMORY_SIZE = 1000
    text = "x" * size
    bodies = [(f'["{text}"]',), ("{",), (f"a={text}", FORM), (f"a\n{text}", RAW)]
    bodies.append(upload(content=text.encode()))

    def read(name, request):
        try:
            return repr(READERS[name](request))
        except Exception as error:  # noqa: BLE001
            return repr(error)

    site.serve(
        lambda request: Response(read(request.headers["Reads"], request)),
        attributes={"check_permissions": lambda _, request: read(guard_reads, request)},
    )
    for number, (body, name) in enumerate(itertools.product(bodies, READERS)):
        plain, keyed = (site.send(*body, key=key, HTTP_READS=name) for key in (None, str(number)))
        assert keyed.json() == plain.json(), (body, name)


def test_it_does_not_matter_who_has_read_an_upload(site, settings):
    def handler(request):
        return Response(request.FILES["file"].read().decode())

    settings.MIDDLEWARE = [f"{__name__}.parsing_middleware"]
    site.serve(handler)
    assert site.send(*upload()).json() == "abc"
    assert site.send(*upload(content=b"abd")).status_code == 422
    settings.MIDDLEWARE = []
    assert is_replay(site.send(*upload("two")))
    site.serve(handler, attributes={"check_permissions": lambda _, request: request.data})
    assert is_replay(site.send(*upload("three")))


@pytest.mark.parametrize("body", [upload(), (b'{"title": "t"}', JSON)], ids=["form", "json"])
@pytest.mark.parametrize("reads", ["body", "stream"])
def test_the_bytes_can_be_read_after_the_key_was_taken_from_the_data(site, body, reads):
    site.serve(
        lambda request: Response(READERS[reads](request).decode()),
        key=lambda request: request.data["title"],
    )
    assert site.send(*body).json() == body[0].decode()


def test_an_upload_that_was_cut_off_leaves_its_key_unused(site):
    site.serve()
    body, type = upload()
    cut = site.send(body, type, **{"wsgi.input": io.BytesIO(body[:-20])})
    assert (code_of(cut), site.send(body, type).status_code) == ((400, "incomplete_body"), 201)


def test_a_large_upload_is_not_held_in_memory(site, tmp_path):
    site.serve(lambda request: Response(request.FILES["file"].size))
    site.send(*upload(), key="imports")
    body, type = upload(content=bytes(30 * 2**20))
    (tmp_path / "body").write_bytes(body)
    with (tmp_path / "body").open("rb") as stream:
        tracemalloc.start()
        try:
            response = site.send("x", type, CONTENT_LENGTH=len(body), **{"wsgi.input": stream})
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert response.json() == 30 * 2**20
    assert peak < 10 * 2**20


def test_an_upload_is_resent_under_asgi(site):
    site.serve(lambda request: Response([save().pk, request.FILES["file"].read().decode()]))

    @async_to_sync
    async def send(content):
        async with AsyncClient(transport=ASGITransport(ASGIHandler())) as client:
            headers, files = {"Idempotency-Key": "k" * 32}, {"file": content}
            return await client.post("http://testserver/act", headers=headers, files=files)

    first, repeat, other = map(send, (b"abc", b"abc", b"abd"))
    assert (first.json()[1], repeat.json(), other.status_code) == ("abc", first.json(), 422)
    assert saved() == 1
