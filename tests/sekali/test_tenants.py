"""The current tenant is the middleware's scope, or else the connection's schema."""

from contextvars import ContextVar

import pytest
from django.db import connections

from sekali import tenants

company = ContextVar("company", default=None)


class Company:
    def scope(self):
        return company.get()


@pytest.mark.parametrize(
    ("scope", "schema", "tenant"),
    [
        (None, None, ""),
        (None, "public", ""),
        (None, "north", "north"),
        ("acme", "north", "acme"),
        (7, None, "7"),
    ],
)
def test_the_scope_comes_before_the_schema(settings, monkeypatch, scope, schema, tenant):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Company"]
    monkeypatch.setattr(f"{__name__}.company", ContextVar("company", default=scope))
    if schema:
        monkeypatch.setattr(connections["default"], "schema_name", schema, raising=False)
    assert tenants.current() == tenant


def test_an_inherited_scope_is_current_but_not_entered(settings):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Company"]
    with tenants.inheriting("acme"):
        assert (tenants.current(), tenants.entered_scope()) == ("acme", "")
    assert tenants.current() == ""
