"""Ordinary serializers and views, from the request to the handler."""

import hashlib
import hmac
import json
import re
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Literal

import pytest
from django.contrib.auth.models import Group, User
from django.core.exceptions import ImproperlyConfigured
from django.urls import include, path
from django.utils import timezone
from drf_spectacular.generators import SchemaGenerator
from drf_spectacular.validation import validate_schema
from pydantic import Field
from rest_framework import serializers as s
from rest_framework.authentication import SessionAuthentication
from rest_framework.exceptions import PermissionDenied
from rest_framework.permissions import AllowAny
from rest_framework.test import APIClient

from operations import InvalidKey, operation, submit
from operations.api import SubmitView
from operations.models import DeadLetter, IdempotencyRecord, Operation
from operations.operators.dead_letters import payload_edit, review
from tests.lab.accepting import accept, operator
from tests.operations.definitions.declared import deploy, run, schema


class View(SubmitView):
    kind = "test.kind"
    authentication_classes = [SessionAuthentication]


def sign(partner, body):
    return hmac.new(partner.encode(), body, "sha256").hexdigest()


class Webhook(View):
    authentication_classes = []
    permission_classes = [AllowAny]

    def get_scope(self, request):
        for partner in ("a", "b"):
            if request.headers.get("Signature") == sign(partner, request.body):
                return partner
        raise PermissionDenied

    def get_idempotency_key(self, request):
        return request.data.get("id")

    def get_data(self, request):
        return {"amount": request.data.get("amount")}


class Edit(View):
    def get_serializer(self, **kwargs):
        return super().get_serializer(Group.objects.get(**self.kwargs), partial=True, **kwargs)


urlpatterns = [
    path("things", View.as_view()),
    path("orders/<int:pk>/refund", View.as_view()),
    path("parcels/<uuid:parcel>", View.as_view()),
    path("hook", Webhook.as_view()),
    path("groups/<int:pk>", Edit.as_view()),
    path("api/", include("operations.api.urls")),
]
pytestmark = [pytest.mark.slow, pytest.mark.urls(__name__), pytest.mark.usefixtures("own_kinds")]


@pytest.fixture
def user(database, broker, locks, cache_server):
    return User.objects.create(username="buyer")


@pytest.fixture
def post(user):
    """Posts with a session and a CSRF token, and returns the body of the response."""
    client = APIClient(enforce_csrf_checks=True)
    client.force_login(user, "django.contrib.auth.backends.ModelBackend")
    client.cookies["csrftoken"] = token = "t" * 32

    def post(data, status=202, *, url="/things", key="k"):
        headers = {"Idempotency-Key": key, "X-CSRFToken": token}
        response = client.post(url, data, format="json", headers=headers)
        assert response.status_code == status, response.content
        return response.json()

    return post


class Cents(s.Serializer):
    amount = s.IntegerField(max_value=1000)
    note = s.CharField(default="")

    def validate_amount(self, value):
        return value * 100


class NewGroup(s.ModelSerializer):
    class Meta:
        model = Group
        fields = ["name"]


def test_validators_run_once_and_defaults_are_not_validated(post):
    received = deploy(Cents, resource="sum:{amount}")
    row = run(post({"amount": "5"})["id"])
    assert received == [{"amount": 500, "note": ""}]
    assert (row.payload, row.resource) == ({"amount": 5, "note": ""}, "sum:500")
    post({"amount": 500}, 422)


def test_a_unique_field_stops_neither_a_retry_nor_a_repeat(post):
    def create(claim, data):
        with claim.fenced():
            Group.objects.get_or_create(**data)
        assert claim.attempt > 1
        with claim.fenced():
            claim.finish()

    deploy(NewGroup, create, atomic=False)
    id = post({"name": "x"})["id"]
    assert [run(id).state, run(id).state] == ["pending", "done"]
    assert post({"name": "x"}, 200)["id"] == post({"name": " x "}, 200)["id"] == id
    post({"name": "x"}, 400, key="other")
    post({"name": ""}, 400)
    post({"name": "x", "more": 1}, 400)
    post({"name": "y"}, 422)


def test_a_computed_default_keeps_its_first_value(post):
    received = deploy(schema(at=s.DateTimeField(default=timezone.now)))
    id, between = post({})["id"], timezone.now()
    assert post({})["id"] == id
    run(id)
    assert received[0]["at"] < between


def test_the_default_of_a_nested_serializer_is_taken_as_it_is(post):
    received = deploy(schema(inner=schema(depth=s.IntegerField(default=1))(default=dict)))
    run(post({})["id"])
    assert received == [{"inner": {}}]


def test_the_serializer_has_the_request(post, user):
    class Mine(s.Serializer):
        user = s.HiddenField(default=s.CurrentUserDefault())

        def __init__(self, **options):
            super().__init__(**options)
            self.method = self.context["request"].method

        def validate(self, data):
            return data | {"method": self.method}

    received = deploy(Mine, resource="user:{user}")
    assert run(post({})["id"]).resource == f"user:{user.pk}"
    run(submit("test.kind", owner=user.pk, key="code", data={}).operation["id"])
    assert received == [{"user": user, "method": "POST"}] * 2


def test_a_related_instance_arrives_unless_it_was_deleted(post):
    received = deploy(schema(to=s.PrimaryKeyRelatedField(queryset=Operation.objects.all())))
    target = Operation.objects.get(pk=accept(publish=False))
    data = {"to": str(target.pk)}
    first, second = post(data, key="first")["id"], post(data)["id"]
    run(first)
    assert received == [{"to": target}]
    target.record.delete()
    target.delete()
    assert run(second).state == "dead"
    letter = DeadLetter.objects.get()
    assert letter.category == "data"
    assert f"operations.operation with primary key {data['to']} no longer" in letter.message
    assert post(data, 200)["id"] == second


def test_url_parameters_are_part_of_the_input(post):
    received, parcel = deploy(schema()), uuid.uuid4()
    run(post({}, url="/orders/7/refund")["id"])
    run(post({}, url=f"/parcels/{parcel}", key="p")["id"])
    assert received == [{"pk": 7}, {"parcel": parcel}]
    post({}, 200, url="/orders/7/refund")
    post({}, 422, url="/orders/8/refund")
    deploy(schema(pk=s.IntegerField()), resource="order:{pk}")
    post({"pk": 8}, 400, url="/orders/7/refund", key="f")
    assert run(post({}, url="/orders/7/refund", key="f")["id"]).resource == "order:7"


def test_a_result_is_json_within_a_limit(post, settings):
    id = uuid.uuid4()
    deploy(schema(), lambda *_: [Decimal("9.50"), {id: datetime(2030, 1, 2, tzinfo=UTC)}])
    run(post({})["id"])
    assert post({}, 200)["result"] == ["9.50", {str(id): "2030-01-02T00:00:00Z"}]
    settings.SEKALI_RESULT_LIMIT = 2000
    deploy(schema(), lambda *_: Group.objects.create(name="x").name * 2000)
    assert run(post({}, key="large")["id"]).state == "dead"
    assert "SEKALI_RESULT_LIMIT" in DeadLetter.objects.get().message
    assert not Group.objects.filter(name="x").exists()


@pytest.mark.parametrize("key", ["", None, "a b", "é", "x" * 256, "a\n"])
def test_submit_refuses_the_keys_that_http_refuses(key):
    with pytest.raises(InvalidKey):
        submit("scripted.local", key=key, data={})


@pytest.mark.parametrize(
    "field", [s.FileField(), s.ListField(child=s.ImageField()), schema(f=s.FileField())(many=True)]
)
def test_file_fields_are_refused_at_start_up(field):
    with pytest.raises(ImproperlyConfigured, match=r"'scan.*is a file field"):
        deploy(schema(scan=field))


def test_a_password_that_validation_hashes_is_not_stored(post):
    deploy(
        schema(
            password=s.CharField(write_only=True),
            validate_password=lambda _, text: hashlib.sha256(text.encode()).hexdigest(),
        )
    )
    assert post({"password": "sesame"})["id"] == post({"password": "sesame"})["id"]
    assert "sesame" not in str(Operation.objects.values().get())
    post({"password": "other"}, 422)


def test_a_personal_value_stays_hidden_after_a_validator_has_changed_it(post):
    reverses = schema(name=s.CharField(source="who"), validate_name=lambda _, text: text[::-1])
    deploy(reverses, lambda _, data: int(data["who"]), personal=["name"], max_retries=0)
    run(post({"name": "stressed"})["id"])
    assert "invalid literal" in DeadLetter.objects.get().message
    assert "desserts" not in DeadLetter.objects.get().message


def test_a_value_that_cannot_be_stored_is_validated_in_the_worker(post):
    received = deploy(schema(pattern=s.CharField(), validate_pattern=lambda _, v: re.compile(v)))
    run(post({"pattern": "a+"})["id"])
    assert received == [{"pattern": re.compile("a+")}]


def test_a_deploy_adds_defaults_and_a_new_revision_validates_again(post):
    deploy(Cents)
    first, second = post({"amount": 5})["id"], post({"amount": 5}, key="2")["id"]
    later = schema(amount=s.DecimalField(5, 2), unit=s.CharField(default="EUR"))
    received = deploy(later)
    run(first)
    assert received == [{"amount": 500, "note": "", "unit": "EUR"}]
    received = deploy(later, payload_revision=2)
    run(second)
    assert received == [{"amount": Decimal("5.00"), "unit": "EUR"}]


def test_an_edit_is_validated_once_and_keeps_what_the_request_gave(post, user):
    class Refund(Cents):
        user = s.HiddenField(default=s.CurrentUserDefault())
        at = s.DateTimeField(default=timezone.now)

    url = "/orders/7/refund"
    deploy(Refund, lambda *_: 1 / 0, max_retries=0)
    row = run(post({"amount": 5}, url=url)["id"])
    received, letter, before = deploy(Refund), DeadLetter.objects.get(), timezone.now()
    edited = payload_edit.edited(letter, row.payload | {"amount": 6})
    assert review.replay(letter, by=operator(), payload=edited)
    run(row.pk)
    assert received[0].pop("at") < before
    assert received == [{"amount": 600, "note": "", "pk": 7, "user": user}]
    post({"amount": "5"}, 200, url=url)
    post({"amount": 6}, 422, url=url)


def test_a_payload_that_was_changed_alone_is_not_ignored(post):
    received, id = deploy(Cents), post({"amount": 5})["id"]
    Operation.objects.update(payload={"amount": 6})
    run(id)
    assert received == [{"amount": 600, "note": ""}]


@pytest.mark.parametrize("amount", [5, 50])
def test_rows_and_keys_of_earlier_releases_keep_working(post, amount):
    received = deploy(type("Dated", (Cents,), {"at": s.DateTimeField(default=timezone.now)}))
    id, at = post({"amount": amount})["id"], datetime(2020, 1, 2, tzinfo=UTC)
    old = {"amount": amount * 100, "note": "", "at": "2020-01-02T00:00:00Z"}
    Operation.objects.update(payload=old, validated=None)
    IdempotencyRecord.objects.update(fingerprint="0" * 64, fingerprint_version=1)
    run(id)
    assert received == [old | {"at": at}]
    assert post({"amount": amount}, 200)["id"] == id
    post({"amount": 6}, 422)


def test_an_alias_keeps_old_rows_and_keys(post, user):
    deploy(Cents, name="test.old")
    id = submit("test.old", owner=user, key="k", data={"amount": 5}).operation["id"]
    received = deploy(Cents, aliases=["test.old"])
    assert post({"amount": 5})["id"] == str(id)
    assert run(id).state == "done"
    assert received[0]["amount"] == 500
    assert submit("test.old", key="new", data={"amount": 1}).operation["kind"] == "test.kind"


@dataclass
class Line:
    price: Decimal
    count: Annotated[int, Field(gt=0)] = 1


def refund(pk: int, lines: list[Line], why: Literal["broken"] | None = None) -> Decimal:
    return pk * sum(line.price * line.count for line in lines)


def test_a_signature_stands_behind_a_view(post, monkeypatch):
    monkeypatch.setattr(View, "kind", operation(refund))
    url, lines = "/orders/2/refund", [{"price": "1.25", "count": 3}]
    for wrong in ({}, {"lines": None}, {"lines": [{"price": "1", "cuont": 2}]}):
        assert "lines" in str(post(wrong, 400, url=url)["errors"])
    run(post({"lines": lines}, url=url)["id"])
    assert post({"lines": lines, "why": None}, 200, url=url)["result"] == "7.50"
    document = SchemaGenerator(patterns=urlpatterns[1:2]).get_schema(public=True)
    validate_schema(document)
    components = document["components"]["schemas"]
    (body,) = (part for name, part in components.items() if "RefundBody" in name)
    assert (body["required"], set(body["properties"])) == (["lines"], {"lines", "why"})
    assert components["LineValue"]["required"] == ["price"]


def test_a_webhook_has_keys_per_partner_and_no_owner(user):
    deploy(Cents)
    client = APIClient()

    def send(partner, **event):
        body = json.dumps({"amount": 1, **event}).encode()
        headers = {"Signature": sign(partner, body)}
        return client.post("/hook", body, content_type="application/json", headers=headers)

    id = send("a", id=1).json()["id"]
    assert id == send("a", id=1, delivery=2).json()["id"] != send("b", id=1).json()["id"]
    assert send("stranger", id=1).status_code == 403
    assert {send("a", id=key).status_code for key in (None, "", [], {"a": 1})} == {400}
    assert client.post("/things", headers={"Idempotency-Key": "k"}).status_code in (401, 403)
    client.force_authenticate(user)
    assert client.get(f"/api/operations/{id}").status_code == 404
    assert client.get("/api/operations").json()["results"] == []
    document = SchemaGenerator(patterns=urlpatterns[3:4]).get_schema(public=True)
    assert [p["name"] for p in document["paths"]["/hook"]["post"]["parameters"]] == ["Prefer"]


@pytest.mark.parametrize("revision", [1, 2])
def test_a_partial_update_knows_its_instance_and_gets_no_defaults(post, revision):
    class Changes(s.ModelSerializer):
        size = s.IntegerField(default=1)
        rank = s.IntegerField(default=1)

        class Meta:
            model = Group
            fields = ["name", "size", "rank"]

    pk, sent = Group.objects.create(name="x").pk, {"name": "x", "size": 1}
    deploy(Changes)
    id = post(sent, url=f"/groups/{pk}")["id"]
    received = deploy(Changes, payload_revision=revision)
    run(id)
    assert received == [{"pk": pk, **sent}]
    post(sent, 200, url=f"/groups/{pk}")
    post(sent | {"rank": 1}, 422, url=f"/groups/{pk}")
