"""A ``SubmitView`` and the status routes keep clients and tenants apart."""

from types import SimpleNamespace

import pytest
from django.contrib.auth.models import AnonymousUser, Group
from django.core.exceptions import ImproperlyConfigured
from rest_framework.permissions import AllowAny, BasePermission

from operations import Refused, operation
from operations.http import idempotency_key
from operations.models import ApiToken, IdempotencyRecord, Operation
from tests.contract import feature
from tests.lab.jobs import Operations

pytestmark = pytest.mark.slow

current = {}


class Tenant:
    def scope(self):
        return current["tenant"]


class CapturedTenant(Tenant):
    capture = Tenant.scope


class HasKey(BasePermission):
    def has_permission(self, request, _view):
        return "X-Api-Key" in request.headers


PARTNERS = {"authentication_classes": [], "permission_classes": [HasKey]}


@pytest.fixture
def restock(jobs, site):
    @jobs.declare()
    def restock(sku: str): ...

    site.serve(restock)
    return restock


@pytest.fixture
def _tenants(settings):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"]


def start(site, tenant):
    current["tenant"] = tenant
    return site.post().json()["id"]


def listed(site, query=""):
    return [each["id"] for each in site.get(f"/api/operations?{query}").json()["results"]]


def reached(site, id):
    """Whether each status route knows the call. The last of them cancels it."""
    location = f"/api/operations/{id}"
    in_lists = id in listed(site), id in listed(site, "state=pending")
    return {*in_lists, *(send(location).status_code == 200 for send in (site.get, site.cancel))}


def device(pk):
    row = Group(pk=pk)
    row.is_authenticated = True
    return row


def forget_clients():
    """Leave the rows as 0.17.0 stores them."""
    Operation.objects.update(client=None)
    IdempotencyRecord.objects.update(former_scopes=None)


@pytest.mark.quick
@pytest.mark.usefixtures("_tenants")
@pytest.mark.req("K2")
def test_a_user_cannot_list_read_or_cancel_a_call_of_another_tenant(site, restock):
    other, own = start(site, "acme"), start(site, "globex")
    assert (reached(site, other), reached(site, own)) == ({False}, {True})
    assert Operation.objects.get(pk=other).state == "pending"


@pytest.mark.usefixtures("_tenants")
def test_a_tenant_includes_only_the_scopes_below_it(site, restock):
    ids = {tenant: start(site, tenant) for tenant in ("a_", "a_/shop", "a_2", "ab/shop", "")}
    for tenant, scopes in {"a_": ["a_/shop", "a_"], "a_/shop": ["a_/shop"], "": [""]}.items():
        current["tenant"] = tenant
        assert listed(site) == [ids[scope] for scope in scopes]


@pytest.mark.usefixtures("_tenants")
def test_calls_of_another_tenant_do_not_use_up_a_filtered_page(site, restock):
    own = start(site, "acme")
    for number in range(3):
        start(site, f"other-{number}")
    current["tenant"] = "acme"
    assert listed(site, "state=pending&page_size=1") == [own]


@pytest.mark.usefixtures("_tenants")
def test_a_request_that_names_no_valid_tenant_is_refused(site, restock):
    location = f"/api/operations/{start(site, 'acme')}"
    for tenant in ({}, {"tenant": "nul\0"}):
        current.clear()
        current.update(tenant)
        sent = site.post(), site.get("/api/operations"), site.get(location), site.cancel(location)
        assert [each.status_code for each in sent] == [400] * 4


@pytest.mark.usefixtures("_tenants")
def test_a_views_scope_narrows_the_tenant(site, restock):
    site.serve(restock, get_scope=lambda _: "acme/bulk")
    for tenant, scope in {"acme": "acme/bulk", "ac": "ac/acme/bulk", "": "/acme/bulk"}.items():
        id = start(site, tenant)
        assert (Operation.objects.get(pk=id).scope, listed(site)) == (scope, [id])
    current.clear()  # the middleware finds no tenant, as for a webhook
    assert site.post().json()["id"] == id


def test_without_tenants_a_user_reaches_her_calls_in_every_scope(site, restock):
    site.serve(restock, get_scope=lambda _: "bulk")
    assert reached(site, site.post().json()["id"]) == {True}


def test_a_call_whose_scope_lacks_the_tenant_stays_in_the_tenant_that_it_has_captured(
    site, restock, settings
):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.CapturedTenant"]
    site.serve(restock, get_scope=lambda _: "bulk")
    id = start(site, "acme")
    forget_clients()
    Operation.objects.update(scope="bulk")
    IdempotencyRecord.objects.update(scope=f"{site.user.pk}:bulk")
    current["tenant"] = "globex"
    assert (reached(site, id), site.post().status_code) == ({False}, 409)
    assert (start(site, "acme"), reached(site, id)) == (id, {True})


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(device, marks=pytest.mark.quick),
        lambda pk: SimpleNamespace(pk=pk, is_authenticated=True),
        lambda pk: type("Service", (AnonymousUser,), {"pk": pk, "is_authenticated": True})(),
    ],
)
def test_another_client_with_a_users_id_owns_nothing(site, restock, other):
    location = site.post()["Location"]
    site.user = other(site.user.pk)
    sent = site.get("/api/operations"), site.get(location), site.cancel(location)
    assert [each.status_code for each in sent] == [403] * 3
    with pytest.raises(ImproperlyConfigured, match=r"Add get_scope\("):
        site.post()
    site.serve(restock, get_scope=lambda _: "till")
    assert Operation.objects.get(pk=site.post().json()["id"]).owner is None


@pytest.mark.parametrize("sign", [{"token": {"user_id": 1}}, {"get_username": lambda: "buyer"}])
def test_a_stateless_user_is_the_user_that_it_names(site, restock, sign):
    id = site.post().json()["id"]
    site.user = SimpleNamespace(pk=str(site.user.pk), is_authenticated=True, **sign)
    assert (site.post().json()["id"], reached(site, id)) == (id, {True})


@pytest.mark.parametrize("scope", ["", "bulk"])
def test_clients_behind_one_user_reach_only_their_own_calls(site, restock, scope):
    site.serve(restock, get_scope=lambda _: scope)
    site.auth = Group(pk=1)
    id = site.post().json()["id"]
    for site.auth in Group(pk=2), None:
        assert reached(site, id) == {False}
        if not scope:
            for refusal in site.post(), site.post(sku="other"):
                assert (refusal.status_code, id in refusal.text) == (409, False)
    site.auth = Group(pk=1)
    assert (site.post().json()["id"], reached(site, id)) == (id, {True})


def test_a_user_may_renew_her_own_token(site, restock):
    site.auth = ApiToken(pk=1, user=site.user)
    id = site.post(key="k" * 32).json()["id"]
    site.auth = ApiToken(pk=2, user=site.user)
    assert (site.post(key="k" * 32).json()["id"], reached(site, id)) == (id, {True})


def test_a_users_tokens_share_no_short_key_but_reach_the_same_calls(site, restock):
    site.auth = ApiToken(pk=1, user=site.user)
    id = site.post(key="1").json()["id"]
    assert site.post(key="1").json()["id"] == id
    site.auth = ApiToken(pk=2, user=site.user)
    for refusal in site.post(key="1"), site.post(key="1", sku="other"):
        assert (refusal.status_code, id in refusal.text) == (409, False)
    IdempotencyRecord.objects.update(token_hash=None)
    assert site.post(key="1").json()["id"] == id
    IdempotencyRecord.objects.update(token_hash="another")
    assert reached(site, id) == {True}


@feature("Endpoints")
def test_every_client_of_a_user_reaches_a_call_that_code_has_made_for_her(jobs, site, restock):
    site.auth = SimpleNamespace(application_id=1)
    assert reached(site, str(jobs.call(restock, "pen", using={"owner": site.user}).pk)) == {True}


@feature("Endpoints")
def test_the_calls_that_a_call_makes_for_its_owner_keep_its_client(jobs, site, restock):
    @operation("contract.refuse", on_failure=lambda **_: None)
    def refuse(sku: str):
        raise Refused("no")

    @jobs.declare()
    def order(sku: str):
        refuse.using(owner=site.user).enqueue(sku)

    site.serve(order)
    site.auth = Group(pk=1)
    site.post()
    jobs.work()
    Operations().attempt(Operation.objects.get(kind="contract.refuse"))
    assert len(listed(site)) == 3
    site.auth = Group(pk=2)
    assert listed(site) == []


def test_a_protected_view_without_a_user_needs_a_scope_or_its_own_key(site, restock):
    def ids(**attributes):
        site.serve(restock, **PARTNERS, **attributes)
        return len({site.post(HTTP_X_API_KEY=name).json()["id"] for name in "aba"})

    site.user = None
    with pytest.raises(ImproperlyConfigured, match=r"Add get_scope\("):
        ids()
    assert not Operation.objects.exists()
    assert ids(get_scope=lambda request: request.headers["X-Api-Key"]) == 2
    assert ids(get_idempotency_key=lambda _: "event") == 1


def test_a_public_view_compares_credentials(site, restock):
    site.serve(restock, permission_classes=[AllowAny])
    site.user = None
    sent = [site.post(HTTP_COOKIE=f"sessionid={name}").status_code for name in "aba"]
    assert (sent, Operation.objects.count()) == ([202, 409, 202], 1)


def test_a_client_without_credentials_needs_a_key_that_nobody_can_guess(site, restock, monkeypatch):
    site.serve(restock, permission_classes=[AllowAny])
    site.user = None
    short = site.post(key="k" * 31)
    assert (short.status_code, Operation.objects.count()) == (400, 0)
    assert short.json()["type"].endswith("idempotency_key_invalid")
    assert len({site.post(key="k" * 32).json()["id"] for _ in range(2)}) == 1

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(idempotency_key, "SHORTEST_ANONYMOUS_KEY", 1)
        stored = site.post(key="1").json()["id"]
    assert site.post(key="1").json()["id"] == stored


def test_a_key_from_before_the_view_needed_a_scope_is_still_known(site, restock):
    site.user = None
    site.serve(restock, permission_classes=[AllowAny])
    keys = "o" * 32, "n" * 32
    old = site.post(key=keys[0]).json()["id"]
    forget_clients()
    new = site.post(key=keys[1]).json()["id"]
    site.serve(restock, **PARTNERS, get_scope=lambda _: "acme")
    ids = [site.post(key=key, HTTP_X_API_KEY="a").json()["id"] for key in keys]
    assert (ids[0], ids[1] == new) == (old, False)
