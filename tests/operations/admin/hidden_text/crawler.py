"""Opens every page of Sekali's admin and every staff route, as the URLconf lists them."""

import re
from collections import Counter
from datetime import timedelta
from html import unescape
from urllib.parse import unquote, urljoin, urlsplit

from django.apps import apps
from django.contrib import admin
from django.contrib.admin.utils import quote
from django.contrib.auth import SESSION_KEY
from django.contrib.auth.models import User
from django.urls import resolve

from operations.admin.call_states import MEANINGS
from operations.api import staff_urls
from operations.http import tokens
from operations.models import DeadLetter, Operation, ReplayRun

API = "/api/v1/"
APPS = ("operations", "locks")
#: The pages that need a query, or that have other columns with one.
QUERIES = {
    "/operation/": ["", *(f"state={state}" for state in MEANINGS)],
    "operation/bulk/": [
        "action=cancel&state=pending",
        "action=run_again&state=failed",
        "action=run_again&state=dead",
    ],
    "deadletter/decide/": ["action=replay", "action=discard"],
    "service/close/": ["name=supplier"],
    "replay-runs/preview": ["action=replay"],
}
#: Links that are followed for one route. Filters can be combined without end.
LINKS = 2
_OURS = tuple(f"/admin/{app}/" for app in APPS)
_PARAMETER = re.compile(r"<(?:\w+:)?\w+>")


def routes():
    """Yield each route, with the values that its parameter may have."""
    for model in apps.get_models():
        if model._meta.app_label in APPS and admin.site.is_registered(model):
            prefix = f"/admin/{model._meta.app_label}/{model._meta.model_name}/"
            ids = [quote(str(getattr(row, "public_id", row.pk))) for row in _rows(model)]
            for pattern in admin.site.get_model_admin(model).urls:
                route = prefix + str(pattern.pattern)
                yield route, ["leases"] if "runbook" in route else ids
    ids = {row.pk for model in (DeadLetter, ReplayRun) for row in model.objects.all()}
    kinds = set(Operation.objects.values_list("kind", flat=True))
    for pattern in staff_urls.urlpatterns:
        yield API + str(pattern.pattern), ids if "<int:" in str(pattern.pattern) else kinds


def _rows(model):
    is_only_a_page = not model._meta.managed and not model._meta.proxy
    return [] if is_only_a_page and not hasattr(model, "public_id") else model.objects.all()


def addresses(route, values):
    paths = [_PARAMETER.sub(str(value), route) for value in values] if "<" in route else [route]
    queries = next((QUERIES[end] for end in QUERIES if route.endswith(end)), [""])
    return [f"{path}?{query}".rstrip("?") for path in paths for query in queries]


def with_token(client):
    """Let a client that is logged in use REST too."""
    user = User.objects.get(pk=client.session[SESSION_KEY])
    client.defaults["HTTP_AUTHORIZATION"] = f"Bearer {tokens.issue(user, 'crawl', timedelta(1))}"
    return client


def crawl(client):
    """Yield each address that answers, with its text. Links are followed too."""
    with_token(client)
    unread = [
        address
        for route, values in routes()
        for address in addresses(route, list(values)[: 1 if _is_djangos(route) else None])
    ]
    seen, followed = set(unread), Counter()
    while unread:
        address = unread.pop(0)
        response = client.get(address)
        assert response.status_code < 500, address
        text = unescape(response.content.decode())
        if response.status_code == 200:
            yield address, unquote(text)
        for link in (urljoin(address, each) for each in re.findall(r'href="([^"#]+)"', text)):
            route = link.startswith(_OURS) and resolve(urlsplit(link).path).route
            if route and link not in seen and followed[route] < LINKS:
                followed[route] += 1
                seen.add(link)
                unread.append(link)


def unopened(pages):
    """Return the routes of which no page has answered. Django's own may refuse everybody."""
    opened = {"/" + resolve(urlsplit(address).path).route for address in pages}
    return {route for route, _ in routes() if route not in opened and not _is_djangos(route)}


def _is_djangos(route):
    """Whether it is a route that Django adds, which shows at most the name of a row."""
    return route.endswith(("/add/", "/history/", "/delete/", "<path:object_id>/"))
