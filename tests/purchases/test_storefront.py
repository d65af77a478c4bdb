"""The storefront exists only where ``make up`` turns it on, and only with the sandbox."""

import re
from datetime import timedelta
from unittest import mock

import pytest
from django.test import Client

from inventory import personal_data
from inventory.models import OwnedItem, Product, Review, Source
from operations import NotAccepting, QuotaUsedUp
from operations.http.idempotency import forms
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
    assert "&lt;b&gt;Bold" in page.text
    assert "2.50 EUR" in page.text
    market.sandbox.faults(supplier={"mode": "slow"})

    for mode, status in (("error", 200), ("unknown", 400)):
        sent = visitor.patch("/shop/sandbox", {"gateway": {"mode": mode}}, "application/json")
        assert sent.status_code == status

    shown = visitor.get(f"/shop/sandbox?operation={id}").json()
    assert (len(shown["charges"]), shown["down"]) == (1, True)
    assert Client().get("/shop/sandbox").status_code == 401
    faults = visitor.patch("/shop/sandbox", {"gateway": {}}, "application/json").json()
    assert (faults["gateway"]["mode"], faults["supplier"]["mode"]) == ("ok", "slow")


def test_a_sold_out_product_cannot_be_chosen(market, settings):
    Product.objects.create(sku="a", price_minor=1, currency="eur", available=1, reserved=1)
    page = visit(settings)[0].text
    assert re.findall(r'value="([\w-]+)" (checked|disabled)', page) == [
        ("a", "disabled"),
        (market.product.sku, "checked"),
    ]
    assert (page.count("Sold out"), 'id="buy" disabled' in page) == (1, False)
    Product.objects.update(available=0, reserved=0)
    assert 'id="buy" disabled' in visit(settings)[0].text


def test_every_product_is_listed(market, settings):
    Product.objects.bulk_create(Product(sku=sku, price_minor=1, currency="eur") for sku in "abcdef")
    page = visit(settings)[0].text
    assert page.count('name="sku"') == 7
    assert f'value="{market.product.sku}" checked' in page


def test_a_refusal_is_worded_for_the_buyer(market):
    assert market.buy(quantity=11).error["detail"] == "Fewer than 11 pieces are in stock."
    Product.objects.update(currency="isk")
    assert market.buy().error["detail"] == "The shop can't take payments in ISK yet."
    Product.objects.update(available=0)
    assert market.buy().error["detail"] == "This product is sold out."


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
    Product.objects.create(sku="pen", name="Fountain pen", price_minor=1, currency="eur")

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


@pytest.mark.usefixtures("send_review")
@pytest.mark.parametrize(("has_key", "reviews"), [(True, 1), (False, 2)])
def test_a_late_reload_saves_no_second_review(monkeypatch, has_key, reviews):
    monkeypatch.setattr(forms, "REPLAY_FOR", timedelta(0))
    browser = Client(headers={"Sec-Fetch-Mode": "navigate"})
    page = browser.get("/shop/reviews/new")
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]+)"', page.text))
    if not has_key:
        del form["idempotency_key"]
    for _ in range(2):
        browser.post("/shop/reviews/new", form | {"product": "pen", "text": "Good"})
    assert (Review.objects.count(), "no-store" in page["Cache-Control"]) == (reviews, True)


def test_reviews_name_their_products(send_review):
    assert ">Fountain pen</option>" in Client().get("/shop/reviews/new").text
    assert "<small>Fountain pen</small>" in send_review().text


def test_a_line_break_is_kept_and_counts_as_one_character(send_review):
    assert "a<br>a<br>" in send_review(text="a\r\n" * 999 + "aa").text
    assert len(Review.objects.get().text) == 2000


@pytest.mark.usefixtures("send_review")
def test_a_review_with_an_old_csrf_token_keeps_its_text_and_is_not_saved(settings):
    browser = Client(enforce_csrf_checks=True)
    form = {"product": "pen", "text": "<b>Good</b>", "csrfmiddlewaretoken": "a" * 64}
    page = browser.post("/shop/reviews/new", form)
    assert (page.status_code, "&lt;b&gt;Good" in page.text) == (403, True)
    assert ("was not sent" in page.text, Review.objects.count()) == (True, 0)
    form["csrfmiddlewaretoken"] = str(page.context["csrf_token"])
    assert browser.post("/shop/reviews/new", form).status_code == 302

    assert "This was not sent" in browser.post("/admin/login/").text
    settings.STOREFRONT = False
    assert browser.post("/shop/reviews/new").status_code == 404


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
