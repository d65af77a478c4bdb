"""Django's own views, and a test client that submits their forms as a browser does."""

import copy
import re

from django.contrib import messages
from django.http import HttpResponseForbidden, JsonResponse
from django.middleware.csrf import get_token
from django.shortcuts import redirect
from django.test import Client
from django.urls import clear_url_caches, path

from tests.lab.idempotent_site import save

MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
NAVIGATION = {"Sec-Fetch-Mode": "navigate"}
HTMX = {"HX-Request": "true", "Sec-Fetch-Mode": "cors"}
SESSION_ENGINES = ["db", "cache", "signed_cookies"]


def use_sessions(settings, engine):
    settings.SESSION_ENGINE = f"django.contrib.sessions.backends.{engine}"
    settings.SESSION_CACHE_ALIAS = "sessions"
    in_memory = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
    settings.CACHES = settings.CACHES | {"sessions": in_memory}


def use_templates(settings, **templates):
    processors = [
        "django.template.context_processors.request",
        "django.contrib.messages.context_processors.messages",
    ]
    loaders = [("django.template.loaders.locmem.Loader", templates)]
    options = {"loaders": loaders, "context_processors": processors}
    backend = "django.template.backends.django.DjangoTemplates"
    settings.TEMPLATES = [{"BACKEND": backend, "OPTIONS": options}]


def hidden_fields(response):
    return dict(re.findall(r'type="hidden" name="([\w-]+)" value="([^"]*)"', response.text))


def page(request):
    shown = [[each.message, each.tags] for each in messages.get_messages(request)]
    session = {name: value for name, value in request.session.items() if name[0] != "_"}
    return JsonResponse({"token": get_token(request), "messages": shown, "session": session})


def add(request):
    row = save()
    messages.success(request, "Saved", extra_tags="toast")
    return redirect(f"/rows/{row.pk}")


class Browser:
    def __init__(self, site, *, is_guest=False):
        self.site = site
        site.handler403 = lambda _request, **_: HttpResponseForbidden()  # the shop's needs its URLs
        self.client = Client(enforce_csrf_checks=True, raise_request_exception=False)
        if not is_guest:
            self.client.force_login(site.user)

    def serve(self, view, *others):
        self.site.urlpatterns = [path("page", page), path("act", view), *others]
        clear_url_caches()
        self.load()

    def load(self):
        """Load the form's page, and return its messages."""
        shown = self.client.get("/page").json()
        self.token = shown["token"]
        return shown["messages"]

    def session(self):
        """Return the values of its session, as another tab would find them."""
        return self.dropping_responses().client.get("/page").json()["session"]

    def submit(self, headers=NAVIGATION, url="/act", **fields):
        return self.client.post(url, {"csrfmiddlewaretoken": self.token, **fields}, headers=headers)

    def dropping_responses(self):
        """Return the same browser on the same page, whose responses set no cookies here."""
        other = copy.copy(self)
        other.client = Client(enforce_csrf_checks=True, raise_request_exception=False)
        other.client.cookies = copy.deepcopy(self.client.cookies)
        return other
