"""The storefront exists only where ``make up`` turns it on, and only with the sandbox."""

from unittest import mock

import pytest
from django.test import Client

from inventory import personal_data
from inventory.models import OwnedItem, Product, Review, Source
from operations import NotAccepting, QuotaUsedUp
from operations.models import ApiToken, Operation
from operations.testing import drain, resend_requests

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cache_server")]


def visit(settings):
    settings.STOREFRONT = True
    page = Client().get("/shop/")
    return page, Client(headers={"Authorization": f"Bearer {page.context['token']}"})


def test_a_visitor_sees_products_and_controls_the_sandbox(market, settings):
    Product.objects.update(name="<b>Bold</b>")
    id = market.buy().pk
    market.buy()
    page, visitor = visit(settings)
    assert "&lt;b&gt;Bold" in page.content.decode()

    for mode, status in (("error", 200), ("unknown", 400)):
        sent = visitor.put("/shop/sandbox", {"gateway": {"mode": mode}}, "application/json")
        assert sent.status_code == status

    shown = visitor.get(f"/shop/sandbox?operation={id}").json()
    assert (len(shown["charges"]), shown["down"]) == (1, True)
    assert Client().get("/shop/sandbox").status_code == 401


@pytest.mark.usefixtures("market")
@pytest.mark.parametrize(
    ("name", "value"), [("STOREFRONT", False), ("STRIPE_API_KEY", "sk_live_1")]
)
def test_it_does_not_exist_elsewhere(settings, name, value):
    _, visitor = visit(settings)
    setattr(settings, name, value)

    assert [visitor.get(url).status_code for url in ("/shop/", "/shop/sandbox")] == [404, 404]
    assert ApiToken.objects.count() == 1


@pytest.fixture
def send_review(database, broker, settings):
    settings.STOREFRONT, settings.STRIPE_API_KEY = True, "sk_test_sandbox"
    settings.STRIPE_API_BASE = "http://sandbox.invalid/gateway"
    Product.objects.create(sku="pen", price_minor=1, currency="eur")

    def send(**fields):
        form = {"product": "pen", "text": "<b>Good</b>", **fields}
        return Client().post("/shop/reviews/new", form, follow=True)

    return send


def test_a_review_that_is_sent_twice_is_saved_and_verified_once(send_review):
    with resend_requests(review=True) as resent:
        page = send_review().text

    assert resent == ["POST /shop/reviews/new"]
    assert (page.count("Thank you"), page.count("&lt;b&gt;Good")) == (1, 1)
    assert Operation.objects.get().payload["args"] == [str(Review.objects.get().pk)]


def test_the_cached_number_of_verified_reviews_follows_verification_and_erasure(send_review):
    assert send_review().context["verified"] == 0
    owner = Review.objects.get().owner_id
    OwnedItem.objects.create(owner_id=owner, sku="pen", quantity=1, source=Source.SUPPLIER)
    drain()
    assert "1 verified review." in Client().get("/shop/reviews").text
    personal_data.erase(owner)
    assert Client().get("/shop/reviews").context["verified"] == 0


def test_a_review_that_is_refused_leaves_no_row(send_review, settings):
    for fields in ({"product": "unknown"}, {"product": "\0"}, {"text": "\0"}, {"text": "x" * 2001}):
        assert send_review(**fields).context["form"].errors.keys() == fields.keys()
    for error in (NotAccepting("kind", False, 7), QuotaUsedUp("kind", 7)):
        with mock.patch("purchases.storefront.verify_review.apply_async", side_effect=error):
            assert "Try again later" in send_review().text
    settings.STOREFRONT = False
    assert [send_review().status_code, Client().get("/shop/reviews").status_code] == [404, 404]
    assert not Review.objects.exists()
