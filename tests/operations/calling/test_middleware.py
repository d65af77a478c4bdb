"""Middleware carries the caller's context to the worker, by every way in."""
# ruff: noqa: ARG002, ARG005

import datetime as dt
import uuid
from contextlib import contextmanager, suppress
from contextvars import ContextVar

import pytest
from django.db import connection
from django.utils import timezone, translation
from rest_framework import serializers
from rest_framework.test import APIRequestFactory, force_authenticate

from operations import Handle, Refused, operation, submit, testing
from operations.api import SubmitView
from operations.calling import schedules
from operations.engine.attempts.executor import execute
from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import review
from operations.operators.diagnostics.checks import check_middleware
from operations.operators.erasure import personal_data
from operations.store.controls.audit import Author
from tests.operations.running.attempts.running import failures, row, write, written

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.usefixtures("own_kinds")]

tenant = ContextVar("tenant", default=None)
seen = []


@contextmanager
def inside(name):
    token = tenant.set(name)
    try:
        yield
    finally:
        tenant.reset(token)


class Tenant:
    def scope(self):
        return tenant.get()

    def capture(self):
        return tenant.get()

    def around(self, claim, captured):
        return inside(captured)


class Renamed(Tenant):
    stored_as = "Tenant"


class Region:
    def scope(self):
        return "eu/west"


class Uncounted:
    def capture(self):
        return tenant.get()


class Watcher:
    @contextmanager
    def around(self, claim, captured):
        seen.append((captured, len(connection.atomic_blocks), tenant.get()))
        try:
            yield
        except Exception as error:
            seen.append((type(error), len(connection.atomic_blocks)))
            raise


class Untidy:
    @contextmanager
    def around(self, claim, captured):
        yield
        connection.cursor().execute("SET app.tenant = 'left'")


class Swallower:
    def around(self, claim, captured):
        return suppress(BaseException)


class Translator:
    @contextmanager
    def around(self, claim, captured):
        try:
            yield
        except BaseException as error:
            raise Refused("translated") from error


@pytest.fixture(autouse=True)
def use(settings):
    def use(*names):
        settings.SEKALI_MIDDLEWARE = [n if "." in n else f"{__name__}.{n}" for n in names]

    seen.clear()
    use("Tenant")
    return use


@pytest.fixture
def who():
    return operation("t.who")(lambda n=0: tenant.get())


def post(kind, user):
    request = APIRequestFactory().post("/", {}, format="json", HTTP_IDEMPOTENCY_KEY="k")
    force_authenticate(request, user)
    return SubmitView.as_view(kind=kind)(request)


WAYS = {
    "enqueue": lambda who, user: who.enqueue(),
    "many": lambda who, user: who.enqueue_many([{}]),
    "submit": lambda who, user: submit("t.who", key="k", data={}),
    "rest": lambda who, user: post("t.who", user),
    "schedule": lambda who, user: schedules.run_now("t.who"),
}


@pytest.mark.quick
@pytest.mark.parametrize("way", WAYS)
def test_each_way_in_carries_the_tenant(who, way, admin_user):
    for name in "ab":
        with inside(name):
            WAYS[way](who, admin_user)
    testing.drain()
    rows = Operation.objects.order_by("seq").values_list("scope", "result")
    assert list(rows) == [("a", "a"), ("b", "b")]


def test_without_middleware_nothing_is_carried_and_tenants_share_keys(who, use):
    use()
    handles = set()
    for name in "ab":
        with inside(name):
            handles.add(who.using(key="k").enqueue())
    testing.drain()
    assert [(row(one).result, row(one).captured) for one in handles] == [(None, None)]


def test_children_and_both_compensations_run_for_the_tenant(who):
    @operation("t.parent", atomic=False, compensate=lambda *_: seen.append(tenant.get()))
    def parent(claim, dies: bool):
        seen.append(claim.map("children", who, [{}])[0].result)
        claim.step("write", write, claim)
        if dies:
            raise ZeroDivisionError
        claim.wait_for("never")

    with inside("a"):
        waiting = parent.enqueue(dies=False)
    testing.drain()
    waiting.cancel()
    testing.drain()
    assert seen == ["a", "a"]

    with inside("b"):
        parent.enqueue(dies=True)
    testing.drain(skip_waits=True, raise_errors=False)
    seen.clear()
    review.discard(DeadLetter.objects.get(), by=Author("ops"), reason="a test")
    testing.drain()
    assert seen == ["b"]


def test_captured_is_no_part_of_the_fingerprint(who, use):
    use("Uncounted")
    with inside("a"):
        first = who.using(key="k").enqueue()
    with inside("b"):
        assert who.using(key="k").enqueue() == first
    assert row(first).captured == {"Uncounted": "a"}


def test_a_given_scope_wins_and_several_defaults_are_joined(who, use):
    use("Tenant", "Region")
    with inside("a"):
        assert row(who.using(scope="mine").enqueue()).scope == "mine"
        assert row(who.enqueue()).scope == "a/eu%2Fwest"


@pytest.mark.quick
def test_around_is_outside_the_transaction_and_sees_the_exception(use):
    use("Tenant", "Watcher", "Swallower")

    @operation("t.breaks", max_retries=0)
    def breaks(claim):
        write(claim)
        raise ZeroDivisionError

    with inside("a"):
        handle = breaks.enqueue()
    testing.drain(raise_errors=False)
    depth = len(connection.atomic_blocks)
    assert seen == [(None, depth, "a"), (ZeroDivisionError, depth)]
    assert (row(handle).state, written()) == ("dead", [])


@pytest.mark.django_db(transaction=True)
def test_what_around_sets_after_the_commit_is_undone(who, use):
    use("Untidy")
    handle = who.enqueue()
    execute(handle.id, "t.who", process="test")
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('app.tenant', true)")
        assert (row(handle).state, cursor.fetchone()) == ("done", ("",))


@pytest.mark.parametrize("name", ["Swallower", "Translator"])
def test_around_cannot_hide_a_wait(use, name):
    use(name)
    handle = operation("t.sleeps", atomic=False)(lambda claim: claim.sleep("s", 3600)).enqueue()
    testing.drain()
    assert row(handle).waiting["name"] == "s"
    testing.drain(skip_waits=True)
    assert row(handle).state == "done", failures()


def test_around_may_raise_another_error(use):
    use("Translator")
    handle = operation("t.divides")(lambda: 1 / 0).enqueue()
    testing.drain()
    assert row(handle).error["code"] == "translated"


def test_a_worker_that_lacks_the_middleware_defers(who, use):
    with inside("a"):
        handle = who.enqueue()
    use()
    testing.drain()
    assert (row(handle).state, row(handle).result) == ("pending", None)
    assert "no class named Tenant" in row(handle).deferred_why
    use("Watcher", "Renamed")
    testing.drain(skip_waits=True)
    assert row(handle).result == "a"


@pytest.mark.parametrize("value", [object(), "x" * 5000, "\0", float("nan")], ids=type)
def test_a_value_that_cannot_be_stored_is_refused(who, use, value):
    use("Uncounted")
    with inside(value), pytest.raises(ValueError, match=r"Uncounted\.capture\(\)"):
        who.enqueue()
    assert not Operation.objects.exists()


@pytest.mark.parametrize("id", [7, uuid.UUID(int=7)])
def test_the_id_of_a_tenant_is_a_scope(who, admin_user, id):
    with inside(id):
        assert post("t.who", admin_user).status_code == 202
        who.enqueue()
    assert [call.scope for call in Operation.objects.all()] == [str(id)] * 2


def test_a_scope_that_cannot_be_stored_is_refused(who, admin_user):
    with inside("x" * 256):
        assert post("t.who", admin_user).status_code == 400
        with pytest.raises(ValueError, match="scope"):
            who.enqueue()


@pytest.mark.parametrize("names", [["Missing"], ["inside"], ["Handle"], ["Tenant", "Renamed"]])
def test_a_wrong_setting_is_named(use, names):
    use(*names)
    (error,) = check_middleware()
    assert "SEKALI_MIDDLEWARE" in error.msg


def test_captured_values_are_exported_and_erased_with_their_owner(who, admin_user):
    with inside("a"):
        handle = who.using(owner=admin_user).enqueue()
    testing.drain()
    assert personal_data.export(admin_user.pk)[0]["captured"] == {"Tenant": "a"}
    personal_data.erase(admin_user.pk)
    assert row(handle).captured is None


class NeedsTenant(serializers.Serializer):
    text = serializers.CharField()

    def validate_text(self, value):
        return f"{value} for {tenant.get()}"


def test_an_edited_payload_is_validated_for_the_tenant():
    @operation("t.edited", serializer=NeedsTenant, max_retries=0)
    def edited(claim, data):
        assert "typo" not in data["text"]
        return data["text"]

    with inside("a"):
        handle = edited.enqueue(text="typo")
    testing.drain(raise_errors=False)
    review.replay(DeadLetter.objects.get(), by=Author("ops"), payload={"text": "fixed"})
    testing.drain()
    assert row(handle).result == "fixed for a"


@pytest.mark.parametrize("zone", ["Asia/Jakarta", timezone.get_fixed_timezone(420)], ids=str)
def test_locale_carries_the_language_and_the_time_zone(use, zone):
    @operation("t.local")
    def local():
        noon = dt.datetime(2026, 1, 1, 12, tzinfo=dt.UTC)
        return [translation.get_language(), timezone.localtime(noon).hour]

    with translation.override("de"), timezone.override(zone):
        earlier = local.enqueue()
        use("operations.middleware.Locale")
        handle = local.enqueue()
    default = local()
    testing.drain()
    assert Handle(handle.id).result == ["de", 19]
    assert row(earlier).result == default == local() != ["de", 19]
