"""Turns the links that a page's reader may not follow into plain text.

This works on the rendered page, because Django's own templates make some of those links.
"""

import re
from functools import cache
from html import unescape
from urllib.parse import urljoin

from django.apps import apps
from django.contrib.admin import AdminSite
from django.contrib.admin.exceptions import NotRegistered
from django.http import HttpRequest, HttpResponse
from django.urls import reverse

#: Matches a link within the site. Users' text can't match, because its brackets are escaped.
_LINK = re.compile(r'(?P<tag><a\b[^<>]*?) href="(?!\w+:|//)(?P<path>[^"?#]+)[^"]*"')


def remove(site: AdminSite, request: HttpRequest, response: HttpResponse) -> None:
    """Remove the address from each link to the pages of a model that the user may not view."""
    if response.streaming or not response.get("Content-Type", "").startswith("text/html"):
        return
    pages = re.compile(re.escape(reverse("admin:index", current_app=site.name)) + r"(\w+)/(\w+)/")

    @cache
    def may_view(app: str, model: str) -> bool:
        try:
            model_admin = site.get_model_admin(apps.get_model(app, model))
        except (LookupError, NotRegistered):
            return True
        return model_admin.has_view_or_change_permission(request)

    def checked(link: re.Match[str]) -> str:
        path = urljoin(request.path, unescape(link["path"]))
        if path == request.path or path.endswith("/add/") or not (page := pages.match(path)):
            return link[0]
        # A project's other views below one of its own models may need any permission.
        is_known = page[1] in ("operations", "locks") or path.endswith("/change/")
        return link["tag"] if is_known and not may_view(*page.groups()) else link[0]

    response.content = _LINK.sub(checked, response.text)
