"""The examples on the API's page succeed as they are."""

import io
import json

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

from tests.operations.operators.dead_letters.dead import dead_letter

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "broker", "cache_server")]

#: These endpoints take the id from another endpoint's response.
ID_FROM = {"operations_cancel": "purchases_create", "replay_runs_change": "replay_runs_start"}


def test_each_example_succeeds_with_the_data_of_the_demo():
    call_command("demo", stdout=(printed := io.StringIO()))
    User.objects.filter(username="demo").update(is_staff=True, is_superuser=True)
    dead_letter("purchases.purchase", sku="sku-1")
    token = json.loads(printed.getvalue())["USER_TOKEN"]
    client = Client(headers={"Authorization": f"Bearer {token}", "Accept": "application/json"})
    document = client.get("/api/schema").json()
    endpoints = {
        endpoint["operationId"]: (method, path, endpoint)
        for path, methods in document["paths"].items()
        for method, endpoint in methods.items()
        if "scripted" not in path and ("requestBody" in endpoint or "{sku}" in path)
    }

    responses = {}
    for name in sorted(endpoints, key=ID_FROM.__contains__):
        method, path, endpoint = endpoints[name]
        given = {each["name"]: each.get("example") for each in endpoint["parameters"]}
        if name in ID_FROM:
            given["id"] = responses[ID_FROM[name]].json()["id"]
        key, body = given.get("Idempotency-Key"), endpoint.get("requestBody")
        responses[name] = client.generic(
            method,
            path.format(**given),
            json.dumps(body["content"]["application/json"]["example"]) if body else "",
            "application/json",
            headers={"Idempotency-Key": key} if key else {},
        )

    assert {name: each.text for name, each in responses.items() if each.status_code > 202} == {}
    assert responses.keys() > {"products_retrieve", "reviews_create", *ID_FROM}
    assert "USER_TOKEN" in document["info"]["description"]
