"""A step returns an object that refers to its client, and so to an API key."""

import json
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest
from pydantic import BaseModel, SecretStr

from operations import NotReady, current_claim
from operations.definitions import encoding, step_secrets
from operations.definitions.records import UnknownField
from operations.models import DeadLetter, Step
from operations.operators.erasure import personal_data, text_search
from operations.operators.erasure.personal_text import PersonalText
from operations.testing import drain
from tests.contract import feature
from tests.contract.job_declarations import with_steps
from tests.lab.jobs import fresh

pytestmark = pytest.mark.slow
KEY = "not-a-real-key"
#: Not a literal in the job, whose source a traceback would quote.
ADDRESS = "zoe@example.com"


class Object:
    def __init__(self, **attributes):
        vars(self).update(attributes)


@dataclass
class Record:
    content: Any
    api_key: str | None = None


class Model(BaseModel):
    content: Any


class Pair(NamedTuple):
    name: str
    value: str


CLIENT = Object(license=KEY)


@pytest.fixture(params=[True, False], ids=["encrypted", "plain"])
def encrypts(request, monkeypatch):
    """Also runs a test with results in plain text, as a database of 0.17.0 may have them."""
    if not request.param:
        monkeypatch.setattr(step_secrets, "protect", lambda text: text)
    return request.param


@pytest.fixture
def bill(jobs):
    """A job that waits once after its step, and then checks that it still has the key."""

    @with_steps(jobs)
    def bill():
        keys = []
        invoice = current_claim().call(
            "invoice", lambda key: keys.append(key) or Object(to=ADDRESS, _client=CLIENT)
        )
        current_claim().step("total", lambda: 5)
        if keys:
            raise NotReady(500)
        assert invoice._client.license == KEY

    return bill


@pytest.mark.parametrize(
    ("result", "is_encrypted"),
    [
        ([Object(_client=CLIENT)], True),
        (Record(CLIENT), True),
        (Model(content=CLIENT), True),
        (Record(Record(1, api_key=KEY)), True),
        (Model(content=SecretStr(KEY)), True),
        (OrderedDict(Authorization=KEY), True),
        ({"auth": ("ann", KEY)}, True),
        (Pair("ann", KEY), True),
        (Record("password"), False),
        ({"next_page_token": "abc", "total_tokens": 7}, False),
        ([{"token": KEY}], True),
        ({"key": "home", "records": [Record(1), Model(content=2)]}, False),
        ({"$object": 1, step_secrets.ENCRYPTED: "text"}, False),
    ],
)
def test_which_results_are_encrypted(result, is_encrypted):
    text = encoding.to_text(result, 10_000)
    stored = step_secrets.protect(text)
    assert KEY not in stored if is_encrypted else stored == text
    assert step_secrets.decrypted(json.loads(stored)) == json.loads(text)


def test_the_export_keeps_the_other_members_of_a_record_or_dictionary(encrypts):
    def exported(result):
        stored = step_secrets.protect(encoding.to_text(result, 1000))
        return step_secrets.for_export(json.loads(stored))

    assert encoding.decode(exported([Record("Zoe", api_key=KEY)])) == [Record("Zoe")]
    assert exported(CLIENT) == "(omitted)"
    assert encoding.decode(exported(Record(CLIENT))) == Record("(omitted)")
    login = {"access_token": KEY, "plan": "gold", "urls": [URL], "sent": [["Cookie", KEY]]}
    assert exported(login | {"client": CLIENT}) == {
        "plan": "gold",
        "urls": ["(omitted)"],
        "sent": [["Cookie", "(omitted)"]],
        "client": "(omitted)",
    }


def test_the_export_omits_what_it_cannot_read(settings):
    stored = json.loads(step_secrets.protect(json.dumps({"token": KEY, "plan": "gold"})))
    assert step_secrets.for_export(stored) == {"plan": "gold"}
    settings.SECRET_KEY = "another-made-up-value"
    assert step_secrets.for_export(stored) == "(omitted)"
    assert step_secrets.for_export({"$object": ["gone:Client", {"key": KEY}]}) == "(omitted)"


@pytest.mark.quick
@feature("`steps`")
def test_the_key_is_encrypted_and_both_forms_are_restored(jobs, bill, settings, encrypts):
    calls = [jobs.call(bill), jobs.call(bill)]
    drain()
    assert Step.objects.filter(result__contains=KEY).exists() != encrypts
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "new", [settings.SECRET_KEY]
    drain(skip_waits=True)
    assert [fresh(call).state for call in calls] == ["done", "done"]


@feature("`steps`")
def test_a_lost_secret_key_makes_a_dead_letter(jobs, bill, settings):
    jobs.call(bill)
    drain()
    settings.SECRET_KEY = "another-made-up-value"
    drain(skip_waits=True, raise_errors=False)
    assert "SECRET_KEY_FALLBACKS" in DeadLetter.objects.get().message
    assert text_search.search(PersonalText([ADDRESS])) == []


def test_a_reader_that_cannot_decrypt_sees_an_unknown_field():
    stored = step_secrets.protect(encoding.to_text(CLIENT, 1000))
    with pytest.raises(UnknownField):
        encoding.decode(json.loads(stored))


@feature("`steps`")
def test_the_export_omits_the_result_and_an_erasure_finds_it(
    jobs, bill, admin_user, admin_client, encrypts
):
    call = jobs.call(bill, using={"owner": admin_user})
    drain()
    (exported,) = personal_data.export(admin_user.pk)
    assert exported["steps"] == {"invoice": "(omitted)", "total": 5}
    (hit,) = text_search.search(PersonalText([ADDRESS]))
    assert (hit.call, hit.columns) == (call.pk, {"result"})
    page = admin_client.get(f"/admin/operations/operation/{call.pk}/change/").text
    assert ("(encrypted)" in page, KEY in page) == (encrypts, False)


URL = f"postgres://shop:{KEY}@db.example.com/shop"


@pytest.mark.parametrize("result", [URL, {"dsn": [URL]}, Object(url=f"redis://:{KEY}@cache")])
def test_a_password_in_a_url_is_encrypted(result):
    text = encoding.to_text(result, 10_000)
    stored = step_secrets.protect(text)
    assert KEY not in stored
    assert step_secrets.decrypted(json.loads(stored)) == json.loads(text)


def test_a_url_without_a_password_stays_readable():
    text = json.dumps(["https://example.com:8443/@zoe", "ssh://git@example.com", ADDRESS])
    assert step_secrets.protect(text) == text


@feature("`steps`")
def test_an_encrypted_url_is_restored_after_a_crash(jobs):
    @with_steps(jobs)
    def provision():
        assert current_claim().call("database", lambda _: URL) == URL

    call = jobs.call(provision)
    drain(crash=True)
    assert fresh(call).state == "done"
    assert KEY not in Step.objects.get().result
