"""The task that verifies reviews."""

import httpx
import pytest
from django.contrib.auth.models import User

from inventory.models import OwnedItem, Product, Review, Source
from operations.models import Operation
from tests.inventory.shop_tasks import REVIEW, Customer, add_role
from tests.lab.waiting import PATIENCE, wait_until
from tests.purchases.market import settle_down

pytestmark = pytest.mark.release


@pytest.fixture(autouse=True)
def _pen(stack):
    Product.objects.create(sku="pen", price_minor=1, currency="eur")
    stack.env["STOREFRONT"] = "1"


def submit_form(api_url):
    """Write a review as a new visitor, and return the next page."""
    url = f"{api_url}/shop/reviews/new"
    with httpx.Client(timeout=PATIENCE, follow_redirects=True) as browser:
        token = browser.get(url).cookies["csrftoken"]
        form = {"product": "pen", "text": "Good.", "csrfmiddlewaretoken": token}
        return browser.post(url, data=form).text


def test_the_api_and_the_form_call_one_task_with_an_owner_and_a_quota(stack):
    stack.env["SEKALI_OWNER_OPEN"] = "1"
    stack.start(workers=0, dispatchers=0, sandbox=False)
    with Customer(stack, "ann") as ann:
        OwnedItem.objects.create(owner=ann.user, sku="pen", quantity=1, source=Source.SUPPLIER)
        first, duplicate = ann.review("a"), ann.review("a")
        assert (first.status_code, duplicate.json()) == (201, first.json())
        for key in ("b", None):
            rejected = ann.review(key)
            assert (rejected.status_code, "quota_used_up" in rejected.text) == (429, True)
        page = submit_form(stack.api_url)  # fills the cache
        assert ("Thank you" in page, "verified review" in page) == (True, False)
        assert "Try again later" in submit_form(stack.api_url)

        visitor = User.objects.get(username="storefront-visitor")
        calls = Operation.objects.order_by("owner")
        assert [(call.kind, call.owner) for call in calls] == [
            (REVIEW, ann.user),
            (REVIEW, visitor),
        ]
        add_role(stack, "restocking")
        assert settle_down(*(call.pk for call in calls)) == ["done", "done"]
        assert [review.verified for review in Review.objects.order_by("owner")] == [True, False]
        wait_until(lambda: "1 verified review." in ann.get(f"{stack.api_url}/shop/reviews").text)
