"""A ``SubmitView`` responds alike for an operation and for a Celery task."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime
from decimal import Decimal
from unittest import mock

import pytest
from django.contrib.auth.models import User
from django.core.cache.backends.locmem import LocMemCache
from django.db import connection
from django.urls import include, path
from drf_spectacular.generators import SchemaGenerator
from rest_framework import serializers
from rest_framework.generics import get_object_or_404
from rest_framework.permissions import IsAdminUser, IsAuthenticated
from rest_framework.response import Response
from rest_framework.throttling import UserRateThrottle

from operations.api import SubmitView, waiting
from operations.definitions import seals
from operations.http import request_counts
from operations.models import IdempotencyRecord, KindControl, Operation
from tests.contract import feature
from tests.lab.jobs import Operations, Tasks

pytestmark = pytest.mark.slow


@pytest.fixture
def restock(jobs, site):
    @jobs.declare()
    def restock(sku: str, price: Decimal = Decimal("1.5"), quantity: int = 1):
        return [sku, repr(price), quantity]

    site.serve(restock)
    return restock


def problem(response):
    return response.status_code, response.json()["type"].rpartition(":")[2]


@pytest.mark.quick
@feature("Endpoints")
def test_a_repeat_gets_the_same_call_before_and_after_its_end(jobs, site, restock):
    first, repeat = (site.post({"price": "2.50"}) for _ in range(2))
    assert (first.status_code, repeat.status_code) == (202, 202)
    assert (first.get("Idempotent-Replayed"), repeat["Idempotent-Replayed"]) == (None, "true")
    assert first.json() == repeat.json() == site.get(first["Location"]).json()
    jobs.work()
    late = site.post({"price": "2.50"})
    assert (late.status_code, late.json()["result"]) == (200, ["pen", "Decimal('2.50')", 1])
    assert IdempotencyRecord.objects.get().replays == 2
    assert Operation.objects.get().request_id == first["X-Request-ID"]


@feature("Endpoints")
def test_only_another_spelling_is_the_same_request(jobs, site, restock):
    site.post()
    jobs.work()  # which erases a task's arguments
    assert site.post({"quantity": 1, "price": "1.50"}).status_code == 200
    assert problem(site.post({"quantity": 2})) == (422, "idempotency_key_reused")
    assert problem(site.post(sku="ink")) == (422, "idempotency_key_reused")
    assert problem(site.post({"typo": 1})) == (400, "invalid_request")


@pytest.mark.quick
@feature("Endpoints")
def test_invalid_requests_store_nothing(jobs, site, restock):
    site.serve(jobs.kind_of(restock).name)
    message = {"args": [], "kwargs": {"sku": "pen"}, "celery": {"callbacks": []}, "queue": "admin"}
    for body in ({"quantity": "many"}, {"price": "NaN"}, {"sku": "ink"}, message):
        assert site.post(body).json()["errors"].keys() == body.keys()
    assert problem(site.post(key=None)) == (400, "idempotency_key_missing")
    assert not Operation.objects.exists()
    assert site.post().status_code == 202


@pytest.mark.quick
@feature("Endpoints")
def test_simultaneous_requests_make_one_call(jobs, site, restock):
    def post(body):
        try:
            return site.post(body)
        finally:
            connection.close()

    with ThreadPoolExecutor(4) as pool:
        responses = list(pool.map(post, [{}, {"quantity": 1}] * 2))
    assert {each.json()["id"] for each in responses} == {str(Operation.objects.get().id)}
    assert sum("Idempotent-Replayed" in each for each in responses) == 3


@pytest.mark.quick
@feature("Endpoints")
def test_each_owner_and_scope_has_its_own_keys(jobs, site, restock):
    first = site.post()
    site.user = User.objects.create(username="other")
    assert site.get(first["Location"]).status_code == 404
    site.post()
    site.serve(restock, get_scope=lambda _: "acme")
    site.post()
    calls = Operation.objects.order_by("seq").values_list("owner__username", "scope")
    assert list(calls) == [("buyer", ""), ("other", ""), ("other", "acme")]


@feature("Endpoints")
def test_a_result_is_plain_json(jobs, site):
    id = uuid.uuid4()

    @jobs.declare()
    def quote():
        return {"lines": [Decimal("1.10"), date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC), id]}

    site.serve(quote)
    site.post()
    jobs.work()
    expected = {"lines": ["1.10", "2030-01-02", "2030-01-02T00:00:00Z", str(id)]}
    assert site.post().json()["result"] == expected
    assert site.get("/api/operations").json()["results"][0]["result"] == expected


@feature("Endpoints")
def test_the_metrics_tell_a_repeat_from_a_new_request(jobs, site, restock):
    with mock.patch.object(request_counts, "count", wraps=request_counts.count) as count:
        site.post()
        site.post()
    assert [call.kwargs["replayed"] for call in count.call_args_list] == [False, True]


@feature("A serializer for the input")
def test_a_repeat_survives_computed_defaults_and_deleted_rows(jobs, site):
    class Closing(serializers.Serializer):
        account = serializers.PrimaryKeyRelatedField(queryset=User.objects.all())
        author = serializers.HiddenField(default=serializers.CurrentUserDefault())
        receipt = serializers.UUIDField(default=uuid.uuid4)
        days = serializers.IntegerField(default=30)

    def close(sku, account, author, receipt, days):
        return [sku, account, author, receipt.version, days]

    def handler(_claim, data):
        return close(**data)

    declare = jobs.declare(for_operation={"serializer": Closing})
    site.serve(declare(close if jobs.is_task else handler), serializer_class=Closing)
    account = User.objects.create(username="leaving").pk
    site.post({"account": account})
    jobs.work()
    assert site.post({"account": str(account), "days": "30"}).status_code == 200
    User.objects.filter(pk=account).delete()
    assert site.post({"account": account}).json()["result"] == ["pen", account, site.user.pk, 4, 30]
    assert site.post({"account": account}, key="new").status_code == 400


@pytest.mark.quick
@feature("`Prefer: wait`")
def test_a_request_waits_for_the_result(jobs, site, restock, monkeypatch, settings):
    settings.SEKALI_MAX_WAIT = 600
    monkeypatch.setattr(waiting.stopping, "wait", lambda _: jobs.work())
    response = site.post(HTTP_PREFER="wait=600", **{"wsgi.multithread": True})
    assert (response.status_code, response.json()["state"]) == (200, "done")
    assert response["Preference-Applied"] == "wait=600"


@feature("Cancelling a call that waits")
def test_a_cancelled_call_does_not_run(jobs, site, restock):
    assert site.cancel(site.post()["Location"]).status_code == 200
    jobs.work()
    repeat = site.post().json()
    assert (repeat["state"], repeat["attempts"]) == ("cancelled", 0)


@feature("Quotas and throttles")
def test_a_quota_refuses_only_new_requests(jobs, site, restock, settings):
    settings.SEKALI_OWNER_OPEN = 1
    assert [site.post().status_code for _ in range(2)] == [202, 202]
    assert problem(site.post(key="new")) == (429, "quota_used_up")


@feature("Quotas and throttles")
def test_a_stopped_kind_refuses_only_new_requests(jobs, site, restock):
    site.post()
    KindControl.objects.create(kind=jobs.kind_of(restock).name, accepting=False)
    assert problem(site.post(key="new")) == (503, "not_accepting")
    assert site.post().status_code == 202


@pytest.fixture
def two_a_day():
    class TwoADay(UserRateThrottle):
        rate = "2/day"
        cache = LocMemCache(uuid.uuid4().hex, {})

    return [TwoADay]


@feature("Quotas and throttles")
def test_a_repeat_passes_a_throttle_and_uses_no_allowance(jobs, site, restock, two_a_day):
    site.serve(restock, throttle_classes=two_a_day)
    assert [site.post(key=key).status_code for key in "aaabbca"] == [202] * 5 + [429, 202]
    assert site.post({"quantity": 1}, key="a").status_code == 202
    assert site.post({"quantity": 2}, key="a").status_code == 429


@feature("Quotas and throttles")
def test_a_throttle_counts_refused_requests(jobs, site, restock, two_a_day):
    site.serve(restock, throttle_classes=two_a_day)
    responses = site.post(key=None), site.post({"typo": 1}), site.post(key=None), site.post()
    assert [each.status_code for each in responses] == [400, 400, 429, 429]


@feature("Quotas and throttles")
def test_a_throttle_protects_the_post_of_a_subclass(jobs, site, restock, two_a_day):
    class Preview(SubmitView):
        def post(self, *_args, **_kwargs):
            return Response()

    site.serve(restock, Preview, throttle_classes=two_a_day)
    assert [site.post().status_code for _ in range(3)] == [200, 200, 429]


@feature("OpenAPI")
def test_the_document_describes_the_body(jobs, site, restock):
    document = SchemaGenerator(patterns=site.urlpatterns[:1]).get_schema(public=True)
    post = document["paths"]["/stock/{sku}"]["post"]
    assert post["tags"] == ["contract"]
    assert "ContractRestockBody" in json.dumps(post["requestBody"])
    (body,) = (each for name, each in document["components"]["schemas"].items() if "Body" in name)
    assert body["properties"].keys() == {"price", "quantity"}


@feature("`If-Match` and `precondition`")
def test_a_task_needs_a_parameter_for_versions(jobs, site, restock):
    site.serve(restock, has_version=True, current_version=lambda *_: 2)
    if jobs.is_task:
        (error,) = site.check()
        assert "Remove has_version" in error.msg
    else:
        assert site.check() == []
        assert site.post({"expected_version": 1}).status_code == 412


@feature("`If-Match` and `precondition`")
def test_the_job_gets_the_versions_that_the_view_has_compared(jobs, site):
    def task(sku: str, expected_versions):
        return expected_versions

    def operation(claim, sku: str):
        return claim.precondition and claim.precondition["versions"]

    current = mock.Mock(return_value=2)
    job = jobs.declare()(task if jobs.is_task else operation)
    site.serve(job, has_version=True, current_version=current)
    assert site.check() == []
    stale = site.post(HTTP_IF_MATCH='"1"')
    assert (stale.status_code, stale["ETag"]) == (412, '"2"')
    assert problem(site.post({"expected_versions": [1]})) == (400, "invalid_request")

    def send_all():
        return [
            site.post(key="header", HTTP_IF_MATCH='"2", "1"'),
            site.post({"expected_version": 2}, key="body"),
            site.post(key="any", HTTP_IF_MATCH="*"),
            site.post(key="none"),
        ]

    assert {each.status_code for each in send_all()} == {202}
    jobs.work()
    current.return_value = 3
    assert [each.json()["result"] for each in send_all()] == [[1, 2], [2], None, None]
    assert set(Operation.objects.values_list("state", flat=True)) == {"done"}


@feature("Endpoints")
@pytest.mark.parametrize("successor", ["operation", "task"])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_the_key_of_a_former_kind_gets_its_first_call(
    jobs, site, restock, durable_app, monkeypatch, successor, is_sealed
):
    if not is_sealed:  # as a database of 0.17.0 may have it
        monkeypatch.setattr(seals, "seal", lambda *parts: "".join(parts))
    first = site.post().json()
    jobs.work()

    @(Tasks(durable_app) if successor == "task" else Operations()).declare()
    def refill(sku: str, price: Decimal = Decimal("1.5"), quantity: int = 1):
        pass

    site.serve(refill, former_kinds=["removed.long_ago", first["kind"]])
    assert site.check() == []
    for body in ({}, {"quantity": 1, "price": "1.50"}):
        assert site.post(body).json()["id"] == first["id"]
    assert problem(site.post({"quantity": 2})) == (422, "idempotency_key_reused")
    assert site.post(key="new").json()["kind"].endswith("contract.refill")

    for model in (Operation, IdempotencyRecord):  # as if the old job's code had been removed
        model.objects.filter(kind=first["kind"]).update(kind=f"{first['kind']}.removed")
    site.serve(refill, former_kinds=[f"{first['kind']}.removed"])
    assert site.post({"quantity": 1}).json()["id"] == first["id"]

    site.serve(refill)
    assert site.post().json()["id"] != first["id"]


def test_former_kinds_must_be_a_list_of_names(site, restock):
    for wrong in ("contract.old", [restock], None):
        site.serve(restock, former_kinds=wrong)
        (error,) = site.check()
        assert "former_kinds takes a list of names" in error.msg


class IsOwner(IsAuthenticated):
    def has_object_permission(self, request, _view, row):
        return row == request.user


def test_the_check_refuses_a_permission_for_rows_until_the_view_asks_it(site, restock):
    class Prepared(SubmitView):
        def initial(self, request, *args, **kwargs):
            super().initial(request, *args, **kwargs)

    class Checked(SubmitView):
        def check(self, request, data):
            self.check_object_permissions(request, get_object_or_404(User, pk=data["sku"]))

    stranger = User.objects.create(username="stranger").pk
    site.serve(restock, Checked, permission_classes=[IsOwner])
    assert site.check() == []
    assert [site.post(sku=pk).status_code for pk in (stranger, 0, site.user.pk)] == [403, 404, 202]
    assert Operation.objects.count() == 1

    for view, permission in (SubmitView, IsOwner), (Prepared, IsAdminUser | IsOwner):
        site.serve(restock, view, permission_classes=[permission])
        (error,) = site.check()
        assert (error.id, error.msg.endswith(" of IsOwner.")) == ("operations.E043", True)
        assert site.post(sku=stranger, key="unchecked").status_code == 202


@pytest.mark.parametrize("module", ["status", "cancel", "staff", "health"])
def test_each_group_of_routes_can_be_included_alone(site, module):
    site.serve(Operations().declare()(reorder))
    site.urlpatterns[-1] = path("api/", include(f"operations.api.{module}_urls"))
    accepted = site.post()
    status = f"/api/operations/{accepted.json()['id']}"
    responses = {
        "status": site.get(status),
        "cancel": site.cancel(status),
        "staff": site.get("/api/ops/kinds"),
        "health": site.get("/api/healthz"),
    }
    assert [name for name, each in responses.items() if each.status_code != 404] == [module]
    assert accepted.get("Location") == (status if module == "status" else None)


def reorder(sku: str):
    return sku


@feature("A serializer for the input")
@pytest.mark.parametrize("method", ["__init__", "get_field_names"])
def test_the_check_passes_before_the_table_of_a_serializer_exists(jobs, site, method):
    def read_choices(*_, **__):
        connection.cursor().execute("SELECT name FROM not_migrated")

    members = {"Meta": type("Meta", (), {"model": User, "fields": ["sku"]}), method: read_choices}
    serializer = type("Input", (serializers.ModelSerializer,), members)

    @jobs.declare(for_operation={"serializer": serializer})
    def export(claim=None, data=None, sku=None):
        return sku

    site.serve(export, serializer_class=serializer)
    assert site.check() == []


@feature("Endpoints")
@pytest.mark.parametrize(
    ("annotation", "value"), [(int, 7), (float | None, -0.5), (int | str, "7")]
)
def test_a_url_parameter_needs_no_converter_to_be_a_number(jobs, site, annotation, value):
    @jobs.declare(resource="stock:{sku}")
    def ship(sku: annotation):
        return sku

    site.serve(ship)
    assert site.post(sku=value).status_code == 202
    jobs.work()
    assert site.post({"sku": value}, sku=value).json()["result"] == value
    assert site.post(sku=8).status_code == 422
    assert site.post(sku="1_0", key="odd").status_code == (202 if value == "7" else 400)
