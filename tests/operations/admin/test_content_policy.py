"""The Content-Security-Policy of the admin."""

import re
from copy import deepcopy

import pytest
from django.apps import apps
from django.contrib import admin
from django.contrib.auth.models import User
from django.middleware.csp import get_nonce
from django.test import Client
from django.utils.csp import CSP

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

#: What the policy would block: code and styles inside the page.
BLOCKED = re.compile(
    r"<style|\sstyle=|\son[a-z]+=|javascript:|<script(?![^>]*\ssrc=)", re.IGNORECASE
)


@pytest.mark.usefixtures("locks", "cache_server")
def test_no_page_needs_what_the_policy_forbids() -> None:
    """Every list, and the login."""
    client = Client()
    pages = ["/admin/login/"]
    client.force_login(User.objects.create_superuser("chief"))
    pages += [
        f"/admin/{model._meta.app_label}/{model._meta.model_name}/"
        for model in apps.get_models()
        if admin.site.is_registered(model)
    ]
    assert len(pages) > 5
    for page in pages:
        answer = client.get(page, follow=True)
        assert answer.status_code == 200, page
        assert "default-src 'self'" in answer["Content-Security-Policy"]
        assert BLOCKED.findall(answer.content.decode()) == [], page
    assert "Content-Security-Policy" not in client.get("/api/docs")


@pytest.mark.usefixtures("locks")
def test_each_script_and_stylesheet_has_the_nonce(chief, settings):
    settings.MIDDLEWARE = [
        "django.middleware.csp.ContentSecurityPolicyMiddleware",
        *settings.MIDDLEWARE,
    ]
    (engine,) = deepcopy(settings.TEMPLATES)
    engine["OPTIONS"]["context_processors"].append("django.template.context_processors.csp")
    settings.TEMPLATES = [engine]
    settings.SECURE_CSP = {"script-src": [CSP.NONCE], "style-src": [CSP.NONCE]}
    pages = "operations/overview/", "operations/operation/", "locks/leaserow/"
    for page in map(chief.get, (f"/admin/{each}" for each in pages)):
        ours = re.findall(r"<(?:script|link)[^>]*/static/(?:operations|locks)/[^>]*>", page.text)
        nonces = {"".join(re.findall('nonce="(.+?)"', tag)) for tag in ours}
        assert nonces == {str(get_nonce(page.wsgi_request))}
