"""Keys in a project's own header or in the body, and callers that have no ``pk``."""

import json
from types import SimpleNamespace

import pytest
from django.contrib.auth.models import AnonymousUser, User
from django.core.files.uploadedfile import SimpleUploadedFile
from django.http import HttpResponse
from django.test.client import BOUNDARY, MULTIPART_CONTENT, encode_multipart
from django.utils.functional import SimpleLazyObject
from rest_framework.response import Response

from operations.api import idempotent
from operations.models import StoredResponse
from operations.testing import resend_requests
from tests.lab.idempotent_site import JSON, Open, code_of, is_replay, save, saved

pytestmark = pytest.mark.slow

FORM = "application/x-www-form-urlencoded"
INVALID, REUSED = (400, "idempotency_key_invalid"), (422, "idempotency_key_reused")
UNKNOWN = 409, "outcome_unknown"
LONG = "k" * 32


def upload(**fields):
    return encode_multipart(BOUNDARY, fields | {"file": SimpleUploadedFile("a.txt", b"text")})


BODIES = {
    JSON: lambda **fields: json.dumps(fields),
    FORM: lambda **fields: "&".join(f"{name}={value}" for name, value in fields.items()),
    MULTIPART_CONTENT: upload,
}


@pytest.mark.quick
def test_a_further_header_has_all_the_rules(site):
    site.serve(header="X-Key")
    assert not is_replay(site.send(key=None, HTTP_X_KEY='"a"'))
    assert is_replay(site.send(key="a"))
    assert is_replay(site.send(key="a", HTTP_X_KEY="a"))
    assert code_of(site.send('{"amount": 2}', key=None, HTTP_X_KEY="a")) == REUSED
    assert code_of(site.send(key="a", HTTP_X_KEY="b")) == INVALID
    assert code_of(site.send(key=None, HTTP_X_KEY="a,b")) == INVALID
    assert (site.statuses(key=None), saved()) == ([201, 201], 3)


def test_without_the_option_that_header_is_no_key(site):
    site.serve()
    assert (site.statuses(key=None, HTTP_X_KEY="a"), saved()) == ([201, 201], 2)


@pytest.mark.parametrize("type", BODIES)
@pytest.mark.parametrize("method", ["POST", "PUT"])
def test_a_field_has_all_the_rules(site, type, method):
    def send(key=None, **fields):
        return site.send(BODIES[type](**fields), type, key=key, method=method)

    site.serve(lambda request: Response([save().pk, request.data["amount"]]), field="once")
    assert send(once="a", amount="1").json()[1] == "1"
    assert is_replay(send(once="a", amount="1"))
    assert is_replay(send("a", once="a", amount="1"))
    assert code_of(send(once="a", amount="2")) == REUSED
    assert code_of(send("b", once="a", amount="1")) == INVALID
    assert code_of(send(once="", amount="1")) == INVALID
    assert [is_replay(send(amount="1")) for _ in range(2)] == [False, False]
    assert saved() == 3


@pytest.mark.parametrize("body", ['{"once": "a"}', '{"once": null}', "{", "[]", '"once"', "\udcff"])
@pytest.mark.parametrize("read", [lambda each: each.body, lambda each: each.stream.read()])
def test_the_view_reads_and_judges_the_body_itself(site, body, read):
    body = body.encode(errors="surrogateescape")
    site.serve(lambda request: Response(read(request).hex()), field="once")
    assert site.send(body, key=None).json() == body.hex()
    assert StoredResponse.objects.count() == (body == b'{"once": "a"}')


@pytest.mark.parametrize("value", [True, 1.5, [], {}, "é", "k" * 256])
def test_a_member_that_is_no_key_is_refused(site, value):
    site.serve(field="once")
    assert code_of(site.send(json.dumps({"once": value}), key=None)) == INVALID


def test_a_key_is_never_overlooked_in_a_large_body(site, settings):
    settings.DATA_UPLOAD_MAX_MEMORY_SIZE = 10
    site.serve(field="once")
    assert code_of(site.send('{"once": "abcdef"}', key=None)) == (413, "body_too_large")
    assert (site.statuses(body='{"once": "abcdef"}', key="abcdef"), saved()) == ([201, 201], 1)


def test_a_malformed_body_gets_its_parse_error_and_not_a_missing_key(site):
    site.serve(required=True, field="once")
    assert "JSON parse error" in site.send('{"once": "a",', key=None).json()["detail"]
    for body in ("{}", ""):
        assert code_of(site.send(body, key=None)) == (400, "idempotency_key_missing")
    site.route(idempotent(atomic=True, required=True, field="once")(lambda _: HttpResponse()))
    assert code_of(site.send('{"once": "a",', key=None)) == (400, "malformed_body")


@pytest.mark.quick
def test_a_required_key_may_be_in_any_place(site):
    site.serve(required=True, header="X-Key", field="once")
    assert "as once in the body" in site.send(key=None).json()["detail"]
    assert site.send('{"once": 7}', key=None).status_code == 201
    assert is_replay(site.send('{"once": 7}', key=None, HTTP_X_KEY="7"))


@pytest.mark.parametrize(
    "options",
    [
        {"header": "X-Key", "key": str},
        {"field": "once", "key": str},
        {"header": "HTTP_X_KEY"},
        {"field": ""},
    ],
)
def test_wrong_options_are_refused(options):
    with pytest.raises(TypeError, match=r"header|field"):
        idempotent(**{"atomic": True} | options)(type("View", (Open,), {}))


def test_the_fixture_leaves_requests_with_such_keys_alone(site):
    site.serve(header="X-Key", field="once")
    with resend_requests() as resent:
        assert site.send(key=None, HTTP_X_KEY="a").status_code == 201
        assert site.send('{"once": "b"}', key=None).status_code == 201
        assert resent == []
        assert site.send(key=None).status_code == 201
    assert (resent, saved()) == (["POST /act"], 3)


class Partner(AnonymousUser):
    is_authenticated = True


@pytest.mark.parametrize(
    "caller",
    [
        lambda name: User(username=name),
        lambda name: SimpleNamespace(id=name),
        lambda name: name,
        lambda _: Partner(),
        lambda name: {"sub": name},
    ],
)
def test_a_caller_without_a_pk_gets_no_other_callers_response(site, settings, caller):
    def send(name):
        return site.send(key=LONG, user=caller(name), HTTP_AUTHORIZATION=f"Bearer of-{name}")

    site.serve()
    assert [is_replay(send("ann")) for _ in range(2)] == [False, True]
    assert code_of(send("bob")) == code_of(site.send(key=LONG, user=None)) == UNKNOWN
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "new", [settings.SECRET_KEY]
    assert is_replay(send("ann"))
    assert "of-ann" not in str(StoredResponse.objects.values().get())


class Claims(dict):
    """The claims of a token. Its text has all of them, and a missing one raises ``KeyError``."""

    pk, is_authenticated = None, True
    __getattr__ = dict.__getitem__

    def __str__(self):
        return json.dumps(self)


def test_a_scope_lets_a_caller_without_a_name_renew_its_token(site):
    site.serve(scope=lambda request: request.user.sub)
    for token in "ab":
        last = site.send(key=LONG, user=Claims(sub="acme", exp=token), HTTP_AUTHORIZATION=token)
    assert is_replay(last)


def test_the_address_of_a_lazy_caller_does_not_count_as_its_credentials(site):
    site.serve()
    callers = [SimpleLazyObject(lambda: SimpleNamespace(pk=None, secret=object())) for _ in "ab"]
    responses = [site.send(key=LONG, user=each, HTTP_AUTHORIZATION="same") for each in callers]
    assert is_replay(responses[1])


def test_a_row_without_a_name_is_replayed_as_in_the_release_that_stored_it(site):
    site.serve()
    site.send(key=LONG, user=User(username="ann"))
    StoredResponse.objects.update(caller=None, client=None)
    assert is_replay(site.send(key=LONG, user=User(username="ann")))
