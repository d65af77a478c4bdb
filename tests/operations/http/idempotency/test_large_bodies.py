"""A key makes no body expensive, and each accepted body keeps the fingerprint of release 0.10.0."""

import hashlib
import json
import random
import tracemalloc
from operator import itemgetter

import pytest
from django.test import RequestFactory
from rest_framework.response import Response

from operations.definitions import seals
from operations.http.idempotency import canonical_json
from operations.http.idempotency.content import Content, fingerprint
from operations.models import StoredResponse
from tests.lab.idempotent_site import JSON, is_replay

pytestmark = pytest.mark.slow

NUMBERS = ["0", "-0", "0.0", "-0e5", "1", "-1", "10", "-1200", "1.0", "0.10", "-0.05"]
EXPONENTS = ["1e2", "1E+2", "10e-1", "12.50e01", "1e999", "0.1e-007"]
OTHERS = ["true", "false", "null", "NaN", "Infinity", "-Infinity", "[]", "{}"]
CHARACTERS = ["a", "b", "é", "😀", "\x7f", " ", "1", *r"\" \\ \n \/ \u0000 \ud800 \u00e9".split()]  # noqa: SIM905


def released_number(text):
    mantissa, _, exponent = text.lower().partition("e")
    whole, _, fraction = mantissa.partition(".")
    digits = (whole + fraction).lstrip("-0")
    significant = digits.rstrip("0")
    power = int(exponent or 0) - len(fraction) + len(digits) - len(significant)
    sign = "-" if text.startswith("-") else ""
    return {"number": (sign + significant, power) if significant else ("0", 0)}


def released(body):
    """Return the fingerprint that 0.10.0 stores for a POST of this JSON to ``/act``."""
    try:
        parsed = json.JSONDecoder(
            parse_float=released_number,
            parse_int=released_number,
            object_pairs_hook=lambda members: {"object": sorted(members, key=itemgetter(0))},
        ).decode(body.decode())
        content = f"json {json.dumps(parsed)}"
    except ValueError, RecursionError:
        content = f"bytes {hashlib.sha256(body).hexdigest()} "
    parts = ["POST", "testserver", "/act", [], content]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


def current(body):
    request = RequestFactory().post("/act", body, JSON)
    return fingerprint(request, Content(request).digest(None))


def document(dice, depth=0):
    def string():
        return '"' + "".join(dice.choices(CHARACTERS, k=dice.randrange(3))) + '"'

    def items(make):
        return dice.choice([",", " ,\n"]).join(make() for _ in range(dice.randrange(5)))

    scalars = [
        string,
        lambda: dice.choice(NUMBERS + EXPONENTS + OTHERS),
        lambda: str(dice.randrange(-(10**25), 10**25) // 10 ** dice.randrange(25)),
        lambda: f"{dice.uniform(-200, 200):.{dice.randrange(4)}{dice.choice('feE')}}",
    ]
    containers = [
        lambda: "[" + items(lambda: document(dice, depth + 1)) + "]",
        lambda: "{" + items(lambda: f"{string()}:{document(dice, depth + 1)}") + "}",
    ]
    return dice.choice(scalars + containers * (4 - depth))()


def peak_of(function):
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.fixture
def parsed(monkeypatch):
    """The bodies that were parsed for a fingerprint."""
    bodies, pieces = [], canonical_json.pieces
    monkeypatch.setattr(canonical_json, "pieces", lambda body: bodies.append(body) or pieces(body))
    return bodies


@pytest.mark.quick
@pytest.mark.parametrize("count", [300, pytest.param(30_000, marks=pytest.mark.release)])
def test_random_documents_keep_their_fingerprints(count):
    dice = random.Random(count)
    bodies = [document(dice).encode() for _ in range(count)]
    damaged = [body[: dice.randrange(len(body))] + b"," for body in bodies[::10]]
    for body in [*bodies, *damaged, b"[" + b",".join(bodies[:300]) + b"]"]:
        assert current(body) == released(body), body


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"[1, " + b"9" * 5000 + b"0]", id="long integer"),
        pytest.param(b"[1, 0e" + b"9" * 5000 + b"]", id="long exponent"),
        pytest.param(('["' + 'é\\"' * 40_000 + '"]').encode(), id="long string"),
        pytest.param(b"[" * 700 + b"1" + b"]" * 700, id="deep lists"),
        pytest.param(b'{"a":' * 200 + b"1" + b"}" * 200, id="deep objects"),
        pytest.param(b'{"a":' * 700 + b"1" + b"}" * 700, id="too deep to encode"),
        pytest.param("[1]".encode("utf-16"), id="UTF-16"),
        pytest.param("[1]".encode("utf-8-sig"), id="byte order mark"),
    ],
)
def test_unusual_documents_keep_their_fingerprints(body):
    assert current(body) == released(body)


def test_a_fingerprint_needs_at_most_twice_the_memory_of_parsing():
    body = str(list(range(100_000, 110_000))).encode()
    allowed = 2 * peak_of(lambda: json.loads(body))
    assert peak_of(lambda: current(body)) < allowed < peak_of(lambda: released(body))


@pytest.mark.quick
def test_a_body_that_is_refused_for_its_size_is_not_parsed(site, settings, parsed):
    settings.DATA_UPLOAD_MAX_MEMORY_SIZE = 6
    site.serve(lambda request: Response(len(request.body)))
    assert site.statuses(body="[1,  2]") == [400, 400]
    assert site.send("[1, 2]").status_code == 200
    assert parsed == [b"[1, 2]"]


@pytest.mark.parametrize("atomic", [True, False])
def test_a_view_that_streams_a_larger_body_keeps_its_fingerprint(site, settings, atomic):
    def handler(request):
        request.META["QUERY_STRING"] = "changed"
        return Response(json.load(request.stream), 201)

    settings.DATA_UPLOAD_MAX_MEMORY_SIZE = 4
    site.serve(handler, atomic=atomic)
    assert site.send("[1, 2]").json() == [1, 2]
    assert seals.matches(StoredResponse.objects.get().fingerprint, released(b"[1, 2]"))
    assert is_replay(site.send("[1, 2]"))
    assert is_replay(site.send("[1.0,2]"))
    assert site.send("[1, 3]").status_code == 422


def test_the_repeat_of_a_larger_body_that_has_failed_is_recognized(site, settings):
    settings.DATA_UPLOAD_MAX_MEMORY_SIZE = 4
    site.serve(lambda _: Response(status=502), atomic=False)
    assert site.statuses(body="[1, 2]") == [502, 409]
