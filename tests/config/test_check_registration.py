"""Django runs ``ready()`` again whenever a test overrides ``INSTALLED_APPS``."""

import pytest
from django.core.checks.registry import registry

pytestmark = pytest.mark.quick


def test_overriding_the_installed_apps_registers_no_check_again(settings):
    def proxies():
        return [each for each in registry.get_checks(True) if each.__module__ == "sekali.lazy"]

    before = len(proxies())
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS]
    assert len(proxies()) == before > 0
