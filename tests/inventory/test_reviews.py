"""The shop's ViewSet with ``@idempotent``."""

import io
import json
from unittest.mock import patch

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

from inventory.models import OwnedItem, Product, Review, Source
from operations import NotAccepting, QuotaUsedUp, testing
from operations.calling.submission import Submission
from operations.http import rate_limits
from operations.models import Operation, StoredResponse
from tests.inventory.client import Api
from tests.purchases.personal_data import everything_stored, export

pytestmark = pytest.mark.slow

REVIEW = {"sku": "pen", "text": "It suits my left hand."}


@pytest.fixture
def ann(database, broker, locks, cache_server):
    Product.objects.create(sku="pen", price_minor=1, currency="eur")
    return Api("ann")


def stored():
    return Review.objects.count(), Operation.objects.count()


@pytest.mark.quick
def test_a_repeat_gets_the_first_response_even_above_the_rate_limit(ann, settings):
    settings.SEKALI_RATE_LIMIT, settings.SEKALI_RATE_WINDOW = 1, 3600
    with patch.dict(rate_limits._shares, clear=True):
        first, repeat, other = (ann.post("reviews", REVIEW, Idempotency_Key=key) for key in "aab")
    assert [each.status_code for each in (first, repeat, other)] == [201, 201, 429]
    assert (repeat.content, repeat["Idempotent-Replayed"]) == (first.content, "true")
    assert repeat["X-Request-ID"] != first["X-Request-ID"]
    assert stored() == (1, 1)


@pytest.mark.quick
def test_the_job_verifies_owners_and_only_the_author_sees_a_review(ann):
    bob = Api("bob")
    OwnedItem.objects.create(owner_id=ann.user, sku="pen", quantity=1, source=Source.SUPPLIER)
    hers, his = (f"reviews/{user.post('reviews', REVIEW).json()['id']}" for user in (ann, bob))
    assert ann.get(hers).json()["verified"] is None
    testing.drain()
    assert (ann.get(hers).json()["verified"], bob.get(his).json()["verified"]) == (True, False)
    assert bob.get(hers).status_code == 404


def test_a_refused_review_leaves_its_key_unused(ann):
    for wrong in ({"sku": "ink"}, {"text": " "}, {"text": "a" * 2001}, {"verified": True}):
        response = ann.post("reviews", REVIEW | wrong, Idempotency_Key="a")
        assert (response.status_code, response.json()["errors"].keys()) == (400, wrong.keys())
    assert ann.post("reviews", REVIEW, Idempotency_Key="a").status_code == 201


@pytest.mark.parametrize(
    ("error", "status"), [(NotAccepting("kind", False, 7), 503), (QuotaUsedUp("kind", 7), 429)]
)
def test_a_refused_job_leaves_no_review(ann, error, status):
    with patch.object(Submission, "accept", side_effect=error):
        response = ann.post("reviews", REVIEW)
    assert (response.status_code, response["Retry-After"], stored()) == (status, "7", (0, 0))


def test_a_chunked_body_is_compared_too(ann):
    def send(review):
        environ = {
            "wsgi.input": io.BytesIO(json.dumps(review).encode()),
            "wsgi.input_terminated": True,
            "CONTENT_TYPE": "application/json",
            "HTTP_TRANSFER_ENCODING": "chunked",
        }
        client = Client(headers={"Authorization": ann.authorization, "Idempotency-Key": "a"})
        return client.generic("POST", "/api/v1/reviews", **environ).status_code

    assert [send(REVIEW), send(REVIEW), send(REVIEW | {"text": "Bad."})] == [201, 201, 422]
    assert ann.post("reviews", REVIEW, Idempotency_Key="a").status_code == 201
    assert stored() == (1, 1)


def test_reviews_are_exported_and_erased_with_their_stored_responses(ann):
    ann.post("reviews", REVIEW)
    Api("bob").post("reviews", REVIEW | {"text": "Good."})
    testing.drain()
    assert [review["text"] for review in export("ann")["reviews"]] == [REVIEW["text"]]
    assert REVIEW["text"] in everything_stored()
    assert StoredResponse.objects.count() == 2
    call_command("erase_user", "ann", reason="A letter.", stdout=io.StringIO())
    assert REVIEW["text"] not in everything_stored()
    assert StoredResponse.objects.get().owner == str(User.objects.get(username="bob").pk)
    assert Review.objects.get().text == "Good."
