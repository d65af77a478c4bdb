"""Middleware for a project that keeps its current tenant in a context variable."""

from contextvars import ContextVar

tenant = ContextVar("tenant", default="")


class Tenant:
    def scope(self):
        return tenant.get()

    capture = scope

    def around(self, _claim, captured):
        return tenant.set(captured or "")
