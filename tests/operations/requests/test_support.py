"""What support is told when it looks into a complaint."""

import json
from io import StringIO

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command

from tests.lab.accepting import accept
from tests.operations.requests.rows import failed, keys, stored

pytestmark = pytest.mark.usefixtures("database")


def operation(*arguments):
    out, err = StringIO(), StringIO()
    call_command("operation", *map(str, arguments), stdout=out, stderr=err)
    return out.getvalue(), err.getvalue()


def test_the_command_operation_shows_each_request_of_a_key_beside_its_calls(locks):
    ann, bob = (str(User.objects.create(username=name).pk) for name in ("ann", "bob"))
    hers, his = accept(publish=False), accept(publish=False)
    killed = failed("k", status=None, minutes=20, owner=ann, calls=[hers])
    paid = stored("k", owner=bob, calls=[his])
    failed("k", owner="987654")
    text, _ = operation("k")
    unknown = "It is running or was lost. Its outcome is unknown."
    assert f"{hers}\nRequest: POST /act from ann, id {killed.pk}. {unknown}\n" in text
    line = f"{his}\nRequest: POST /act from bob, id {paid.pk}. It got status 201.\n"
    assert line in text
    assert line in operation(his)[0]
    out, remarks = operation("k", "--json")
    assert [each["request"]["state"] for each in json.loads(out)] == ["unknown", "succeeded"]
    for each in (text, remarks):
        assert each.count("A request with this key is known") == 1
        assert "got status 500. Its outcome is unknown." in each
    assert "Request:" not in operation(accept(publish=False))[0]


def test_a_name_matches_in_any_case_and_a_url_finds_its_path():
    for name in ("jane", "bob", "Bob"):
        stored(f"of-{name}", owner=str(User.objects.create(username=name).pk))
    stored("paid", path="/café/7/pay/")
    expected = {
        "Jane": ["of-jane"],
        "Bob": ["of-Bob"],
        "BOB": ["of-Bob", "of-bob"],
        "https://shop.example:8443/caf%C3%A9/7/pay/?via=mail": ["paid"],
        "POST http://shop.example/café/7/pay#total": ["paid"],
        "https://shop.example/caf%C3%A9/*": ["paid"],
        **{f"https://shop.example{path}": [] for path in ("", "/other", "/%00%ff")},
    }
    assert {text: keys("find", text) for text in expected} == expected
