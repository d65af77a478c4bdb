"""Django's pages for developers."""

import pytest
from django.test import RequestFactory
from django.views.debug import get_exception_reporter_filter
from pytest_django import Settings

from sekali.conf import conf

pytestmark = pytest.mark.slow


def test_they_show_no_password_of_a_server(settings: Settings) -> None:
    settings.SUPPLIER_URL = "https://shop:hunter22@supplier.example.org"
    shown = get_exception_reporter_filter(RequestFactory().get("/")).get_safe_settings()
    assert "supplier.example.org" in shown["SUPPLIER_URL"]
    assert "hunter22" not in str(shown)
    assert conf.CACHE_URL not in str(shown)
