"""The admin page of waiting invalidations."""

import re
from collections.abc import Callable

import pytest
from django.db import connection
from django.test import Client

from locks.cache import invalidation_records
from locks.models import InvalidationRecord

URL = "/admin/locks/invalidationrecord/"

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def recorded(key: str, seconds: float) -> InvalidationRecord:
    """A record that has waited for ``seconds``."""
    invalidation_records.record([key])
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE locks_invalidation SET recorded_at = now() - %s * interval '1 second'"
            " WHERE key = %s",
            [seconds, key],
        )
    return InvalidationRecord.objects.get(key=key)


def test_the_page_lists_records_with_their_age_the_oldest_first(
    staff: Callable[..., Client],
) -> None:
    recorded("product@1:new", 1)
    recorded("inventory@1:<b>", 5)
    client = staff("view_invalidationrecord", "view_sensitive")
    page = client.get(URL).content.decode()
    assert page.index("inventory@1:&lt;b&gt;") < page.index("product@1:new")
    ages = [float(age) for age in re.findall(r">([0-9.]+) s</td>", page)]
    assert ages[0] >= 5
    assert 1 <= ages[1] < ages[0]
    assert "product@1:new" not in client.get(f"{URL}?q=inventory").content.decode()


def test_the_page_warns_if_a_record_waits_too_long(staff: Callable[..., Client]) -> None:
    """The cache or every dispatcher may be down."""
    client = staff("view_invalidationrecord")
    assert "The oldest has waited" not in client.get(URL).content.decode()
    recorded("product@1:old", 100)
    page = client.get(URL).content.decode()
    assert "The oldest has waited for 10" in page


def test_the_page_needs_a_permission_and_is_read_only(staff: Callable[..., Client]) -> None:
    record = recorded("product@1:a", 1)
    everything = [f"{verb}_invalidationrecord" for verb in ("view", "add", "change", "delete")]
    assert staff().get(URL).status_code == 403
    client = staff(*everything)
    assert client.get(f"{URL}add/").status_code == 403
    form = {"action": "delete_selected", "_selected_action": record.pk, "post": "yes"}
    client.post(URL, form)
    client.post(f"{URL}{record.pk}/delete/", {"post": "yes"})
    client.post(f"{URL}{record.pk}/change/", {"key": "b"})
    assert InvalidationRecord.objects.get().key == "product@1:a"
