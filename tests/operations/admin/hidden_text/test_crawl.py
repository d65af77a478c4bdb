"""No page and no staff route shows users' text to somebody without ``view_sensitive``."""

import pytest
from django.contrib.auth.models import Permission

from tests.operations.admin.hidden_text import markers
from tests.operations.admin.hidden_text.crawler import API, APPS, crawl, unopened, with_token

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks", "_planted")]

#: Every other route must answer, or the crawl would prove nothing about it.
CLOSED = {
    "/admin/operations/deadletter/<int:letter>/edit/",  # it needs view_sensitive
    "/admin/operations/requests/unknown/",  # a redirect
    # Django gives each model this route, but these have no rows or another route.
    *(
        f"/admin/{model}/<path:object_id>/change/"
        for model in (
            *("locks/leaserow", "operations/lettergroup", "operations/replayrun"),
            *("operations/overview", "operations/queue", "operations/worker", "operations/service"),
        )
    ),
}


def markers_in(page):
    text = page.lower()
    return {marker for marker in markers.PLANTED if marker in text}


def test_no_marker_is_shown_without_the_permission(staff):
    """This person may do all else, and so opens more pages than the group ``viewer``."""
    ours = Permission.objects.filter(content_type__app_label__in=APPS)
    codenames = set(ours.values_list("codename", flat=True))
    pages = dict(crawl(staff(*codenames - {"view_sensitive", "view_attemptlog"})))
    assert {marker: url for url in pages for marker in markers_in(pages[url])} == {}
    assert unopened(pages) == CLOSED, "Plant what the new page needs in markers.py."
    everything = "".join(pages.values())
    kept = (
        *("order=90417", "subject=[hidden]", "reply_to=[hidden]", '{"name": "[hidden]"'),
        *("OSError: [hidden]", "KeyError: [hidden]", "ValueError: [hidden]", ", in mail\n"),
        *("mailbox:[hidden]", "[hidden]:card", "has held login:[hidden]", "visit of [hidden]"),
        *(
            "greet [hidden]",
            "look up [hidden]",
            "unknown_coupon: [hidden]",
            "1 of 2: [hidden]",
            '"task": "shop.mail"',
            "asked by phone",
        ),
    )
    assert [text for text in kept if text not in everything] == []
    of_calls = [pages[url] for url in pages if "/operation/" in url and "/history/" not in url]
    assert all("view_sensitive" in page for page in of_calls)


def test_each_marker_is_shown_with_the_permission(chief):
    missing = set(markers.PLANTED)
    for _, text in crawl(chief):
        assert "you need the permission" not in text
        missing -= markers_in(text)
        if not missing:
            break
    assert missing == set()


@pytest.mark.parametrize(("setting", "is_shown"), [(None, False), (False, True)])
def test_the_setting_says_whether_a_viewer_reads_text(staff, settings, setting, is_shown):
    settings.SEKALI_HIDE_TEXT = setting
    viewer = with_token(staff("view_deadletter"))
    for address in "/admin/operations/deadletter/", f"{API}ops/dead-letters":
        assert ("zqerror" in viewer.get(address).text) == is_shown
        assert viewer.get(f"{address}?text=zqerr").status_code == (200 if is_shown else 400)
