"""On every page, the reader may use each link and button, and times have one format."""

import re
from collections import Counter
from html import unescape
from urllib.parse import parse_qs, urljoin, urlsplit

import pytest
from django.contrib.auth.models import Permission
from django.urls import resolve

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks", "_planted")]

#: Of the links that differ only in ids and filters, so many are followed.
ALIKE = 3
#: Matches a date with a time of day but no zone's name, or Django's English format.
OTHER_TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d(?!:\d\d UTC).{0,9}|\d [ap]\.m\.")
#: What a page says to a reader who may not do what the page is for.
REFUSAL = re.compile("You may view .*, but not")


def browse(client):
    """Follow the links from the admin's index. Yield the linking page, address and response."""
    unread, seen, followed = [("", "/admin/")], set(), Counter()
    for origin, address in unread:
        yield origin, address, (response := client.get(address, follow=True))
        for written in re.findall(r'<a\b[^>]* href="([^"#]+)', response.text):
            link = urljoin(address, unescape(written))
            if link.startswith("/admin/") and link not in seen:
                seen.add(link)
                parts = urlsplit(link)
                sort = resolve(parts.path).route, *parse_qs(parts.query).get("action", ())
                followed[sort] += 1
                if followed[sort] <= ALIKE:
                    unread.append((address, link))


def presses(address, text):
    """Yield the address and the data that each button of a page would post."""
    for tag, form in re.findall(r'(?s)(<form[^>]* method="post"[^>]*>)(.*?)</form>', text):
        action = re.search(r' action="([^"]*)"', tag)
        target = urljoin(address, unescape(action[1])) if action else address
        hidden = dict(re.findall(r'type="hidden" name="([^"]+)" value="([^"]*)"', form))
        for button in re.findall(r'<button[^>]*>|<input type="submit"[^>]*>', form):
            if "logout" not in target:
                yield target, hidden | dict(re.findall(r'name="(\w+)" value="([^"]*)"', button))


def forbidden(client):
    """Return the links and buttons that lead to a refusal, each with the page that offers it."""
    pages = list(browse(client))
    assert len(pages) > 3
    pages += [
        (address, f"POST {target}", client.post(target, data))
        for _, address, response in pages
        for target, data in presses(address, response.text)
    ]
    return [
        (origin, link)
        for origin, link, response in pages
        if response.status_code == 403 or REFUSAL.search(response.text)
    ]


@pytest.mark.in_ci("viewer")
@pytest.mark.parametrize("group", ["viewer", "operator"])
def test_a_group_gets_no_forbidden_link(staff, group):
    codenames = Permission.objects.filter(group__name=group).values_list("codename", flat=True)
    assert forbidden(staff(*codenames)) == []


@pytest.mark.release
@pytest.mark.parametrize(
    "codenames",
    [
        "view_operation view_deadletter view_lettergroup view_sensitive rerun_operation",
        "view_operation view_deadletter view_lettergroup view_replayrun discard_deadletter",
        "view_operation replay_deadletter discard_deadletter rerun_operation",
        "view_deadletter replay_deadletter view_leaserow",
        "view_lettergroup view_replayrun change_kindcontrol rerun_operation",
        "view_auditentry view_idempotencyrecord view_schedule view_apitoken view_ownerquota",
    ],
)
def test_a_narrow_role_gets_no_forbidden_link(staff, codenames):
    assert forbidden(staff(*codenames.split())) == []


def test_a_viewer_who_enters_the_address_of_an_action_is_refused(staff):
    viewer = staff("view_operation", "view_deadletter")
    for address in ("deadletter/decide/?action=replay", "operation/bulk/?action=cancel"):
        assert REFUSAL.search(viewer.get(f"/admin/operations/{address}").text)


@pytest.mark.release
def test_without_the_guard_there_are_such_links(staff, monkeypatch):
    monkeypatch.setattr("locks.admin.read_only._remove_forbidden_links", lambda *_: None)
    assert forbidden(staff("view_deadletter"))


@pytest.mark.release
def test_times_have_one_format(chief):
    found = {
        address: OTHER_TIME.findall(re.sub("<[^>]*>", "\n", response.text))
        for _, address, response in browse(chief)
        if address.startswith(("/admin/operations/", "/admin/locks/")) and "runbook" not in address
    }
    assert {address: times for address, times in found.items() if times} == {}
