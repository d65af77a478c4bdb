"""Remembers the filtered list of dead letters, so that an operator can return to it later.

``?list=`` holds the query string of that list, and each following page passes it on.
"""

from urllib.parse import urlencode

from django.http import HttpRequest, QueryDict
from django.urls import reverse


def kept(request: HttpRequest) -> str:
    """Return ``list=...`` for the next page's URL, or "" if there is no filter to remember."""
    query = _query(request)
    return urlencode({"list": query}) if query else ""


def address(request: HttpRequest) -> str:
    """Return the URL of the list of dead letters, with the remembered filter."""
    query = QueryDict(_query(request)).urlencode()
    return reverse("admin:operations_deadletter_changelist") + (f"?{query}" if query else "")


def _query(request: HttpRequest) -> str:
    # Django passes the filters of any list to the pages of its rows.
    page = getattr(request.resolver_match, "url_name", None) or ""
    own = request.GET.get("_changelist_filters", "") if "_deadletter_" in page else ""
    return request.GET.get("list") or own
