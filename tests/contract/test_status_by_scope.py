"""With ``SEKALI_STATUS_BY_SCOPE``, the status routes know only the current tenant's calls."""

import pytest

from operations.api import SubmitView
from operations.diagnostics.checks import check_middleware
from operations.models import Operation

pytestmark = pytest.mark.slow

current = {}


class Tenant:
    def scope(self):
        return current["tenant"]


class Bulk(SubmitView):
    def get_scope(self, _request):
        return f"{current['tenant']}/bulk"


@pytest.fixture
def restock(jobs, site, settings):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"]
    settings.SEKALI_STATUS_BY_SCOPE = True

    @jobs.declare()
    def restock(sku: str): ...

    site.serve(restock)
    return restock


def start(site, tenant):
    current["tenant"] = tenant
    return site.post().json()["id"]


def listed(site, query=""):
    return [each["id"] for each in site.get(f"/api/operations?{query}").json()["results"]]


@pytest.mark.quick
@pytest.mark.parametrize("is_on", [True, False])
def test_a_user_cannot_list_read_or_cancel_a_call_of_another_tenant(site, settings, restock, is_on):
    settings.SEKALI_STATUS_BY_SCOPE = is_on
    other, own = start(site, "acme"), start(site, "globex")
    assert listed(site) == listed(site, "state=pending") == ([own] if is_on else [own, other])
    for id, status in [(own, 200), (other, 404 if is_on else 200)]:
        location = f"/api/operations/{id}"
        assert [site.get(location).status_code, site.cancel(location).status_code] == [status] * 2
    assert Operation.objects.get(pk=other).state == ("pending" if is_on else "cancelled")


def test_a_tenant_includes_only_the_scopes_below_it(site, restock):
    ids = {tenant: start(site, tenant) for tenant in ("a_", "a_/shop", "a_2", "ab/shop", "")}
    for tenant, scopes in {"a_": ["a_/shop", "a_"], "a_/shop": ["a_/shop"], "": [""]}.items():
        current["tenant"] = tenant
        assert listed(site) == [ids[scope] for scope in scopes]


def test_calls_of_another_tenant_do_not_use_up_a_filtered_page(site, restock):
    own = start(site, "acme")
    for number in range(3):
        start(site, f"other-{number}")
    current["tenant"] = "acme"
    assert listed(site, "state=pending&page_size=1") == [own]


def test_a_request_that_names_no_valid_tenant_is_refused(site, restock):
    location = f"/api/operations/{start(site, 'acme')}"
    for tenant in ({}, {"tenant": "nul\0"}):
        current.clear()
        current.update(tenant)
        responses = site.get("/api/operations"), site.get(location), site.cancel(location)
        assert [each.status_code for each in responses] == [400] * 3


def test_the_check_warns_of_a_view_with_its_own_scope(site, settings, restock):
    assert site.check() == []
    site.serve(restock, Bulk)
    assert [each.id for each in site.check()] == ["operations.W045"]
    assert [start(site, "acme")] == listed(site)  # as the hint advises
    settings.SEKALI_STATUS_BY_SCOPE = False
    assert site.check() == []


def test_the_check_fails_without_middleware_that_names_a_scope(settings):
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    assert check_middleware() == []
    settings.SEKALI_STATUS_BY_SCOPE = True
    assert [each.id for each in check_middleware()] == ["operations.E045"]
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"]
    assert check_middleware() == []
