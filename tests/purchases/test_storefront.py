"""The storefront exists only where ``make up`` turns it on, and only with the sandbox."""

import pytest
from django.test import Client

from inventory.models import Product
from operations.models import ApiToken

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
