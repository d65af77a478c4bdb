"""Bearer tokens."""

from datetime import timedelta

import pytest
from django.contrib.auth import get_user_model
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db.models.functions import Now
from django.utils import timezone
from pytest_django import DjangoAssertNumQueries, Settings

from operations.http import tokens
from operations.models import ApiToken, AuditEntry
from operations.models.api_token import digest
from tests.lab.waiting import wait_until
from tests.operations.api.client import SCRIPTED, Client
from tests.operations.api.expect import problem

pytestmark = pytest.mark.slow

LIST = "/api/v1/operations"


def refused(client: Client, header: str | None) -> None:
    """Assert 401 with the authentication scheme."""
    headers = {} if header is None else {"Authorization": header}
    client.http.headers.pop("Authorization", None)
    for answer in (client.get(LIST, headers), client.post(headers=headers)):
        problem(answer, 401, "unauthenticated")
        assert answer.headers["WWW-Authenticate"].startswith("Bearer ")


@pytest.mark.quick
def test_a_request_without_a_token_is_refused(api: Client) -> None:
    """Even the replay of a known key."""
    api.post(key="k")
    refused(api, None)


@pytest.mark.parametrize(
    "header",
    [
        "",
        "Bearer",
        "Bearer x",
        "Bearer sk_",
        "Bearer sk_" + "x" * 43,
        "Bearer sk_" + "x" * 10_000,
        "Basic ZGVtbzpkZW1v",
        "Token {token}",
        "{token}",
        "Bearer {token} x",
        "Bearer {token}x",
        "Bearer {token},Bearer {token}",
        "Bearer '{token}'",
    ],
)
def test_an_invalid_token_is_refused(api: Client, header: str) -> None:
    refused(api, header.format(token=api.token))


def test_raw_bytes_in_a_token_are_refused(api: Client) -> None:
    for value in (b"Bearer \xff", b"Bearer sk_\xc3\xa9" + b"x" * 40, b"\xff\xfe"):
        head = f"GET {LIST} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: "
        answer = api.raw(head.encode() + value + b"\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 401 ")
        assert b"application/problem+json" in answer


def test_the_case_of_the_scheme_does_not_matter(api: Client) -> None:
    assert api.get(LIST, {"Authorization": f"bearer {api.token}"}).status_code == 200


@pytest.mark.quick
def test_a_token_is_invalid_once_revoked_or_expired_or_its_user_inactive(api: Client) -> None:
    """From the next request on."""
    user = get_user_model().objects.get(pk=api.user)
    mine = ApiToken.objects.get(user=user)

    def works() -> bool:
        return api.get(LIST).status_code == 200

    assert works()
    ApiToken.objects.filter(pk=mine.pk).update(expires_at=Now())
    assert not works()
    ApiToken.objects.filter(pk=mine.pk).update(expires_at=Now() + timedelta(hours=1))
    assert works()
    get_user_model().objects.filter(pk=user.pk).update(is_active=False)
    assert not works()
    get_user_model().objects.filter(pk=user.pk).update(is_active=True)
    assert works()
    assert tokens.revoke(mine.pk)
    assert not works()
    assert not tokens.revoke(mine.pk)


def test_several_tokens_of_a_user_work_side_by_side(api: Client) -> None:
    user = get_user_model().objects.get(pk=api.user)
    second = tokens.issue(user, "second", timedelta(hours=1))
    key = "k" * 32
    first_id = api.post(key=key).json()["id"]
    assert api.post(key=key, headers={"Authorization": f"Bearer {second}"}).json()["id"] == first_id


@pytest.mark.quick
def test_only_digests_are_stored(api: Client) -> None:
    """So a copy of the database holds no usable token."""
    stored = ApiToken.objects.filter(user_id=api.user).values().get()
    assert api.token not in str(stored)
    assert len(api.token) >= len("sk_") + 43
    with pytest.raises(ValueError, match="lifetime"):
        tokens.issue(get_user_model().objects.get(pk=api.user), "never", timedelta(0))


@pytest.mark.quick
def test_tokens_are_issued_listed_and_revoked_by_command(
    api: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    username = get_user_model().objects.get(pk=api.user).get_username()
    call_command("tokens", "issue", username, "--name", "by hand", "--days", "1")
    token = capsys.readouterr().out.strip()
    headers = {"Authorization": f"Bearer {token}"}
    assert api.get(LIST, headers).status_code == 200
    call_command("tokens", "list", username)
    line = next(line for line in capsys.readouterr().out.splitlines() if "by hand" in line)
    assert token not in line
    call_command("tokens", "revoke", line.split("\t")[0])
    assert api.get(LIST, headers).status_code == 401
    entries = AuditEntry.objects.filter(action__startswith="token.").order_by("-pk")[:2]
    assert [entry.action for entry in entries] == ["token.revoke", "token.issue"]
    capsys.readouterr()
    call_command("tokens", "list")
    assert "revoked" in capsys.readouterr().out
    for wrong in (["issue", "nobody"], ["issue", username, "--days", "0"], ["revoke", "0"]):
        with pytest.raises(CommandError):
            call_command("tokens", *wrong)


def test_public_addresses_ignore_the_token(api: Client) -> None:
    api.http.headers["Authorization"] = "Bearer wrong"
    for path in ("/healthz", "/readyz", "/api/schema", "/api/docs"):
        wait_until(lambda path=path: api.get(path).status_code == 200, message=path)
    problem(api.post(SCRIPTED), 401, "unauthenticated")


@pytest.mark.django_db
def test_an_invented_token_costs_no_statement(
    settings: Settings, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    """Only one in the form of version 0.1 does, as long as such tokens are accepted."""
    user = User.objects.create(username="checked")
    token = tokens.issue(user, "test", timedelta(hours=1))
    old = token[:46]
    ApiToken.objects.create(
        user=user,
        digest=digest(old),
        created_at=timezone.now(),
        expires_at=timezone.now() + timedelta(hours=1),
    )
    with django_assert_num_queries(2):
        assert tokens.find(token)
        assert tokens.find(old)
    assert tokens.find("sk_" + "x" * 43) is None
    with django_assert_num_queries(0):
        mistyped = token[:-1] + ("A" if token[-1] != "A" else "Q")
        for invented in (mistyped, "sk_" + "x" * 49, token[:-1], ""):
            assert tokens.find(invented) is None
