"""A current tenant, and settings for Django's cache with and without a key for each tenant."""

from contextlib import contextmanager
from contextvars import ContextVar

TENANT = ContextVar("tenant")
SHARED = {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}


SEPARATE = SHARED | {"KEY_FUNCTION": lambda key, *_: f"{TENANT.get()}:{key}"}


class Middleware:
    def scope(self):
        return TENANT.get()

    capture = scope

    def around(self, _claim, captured):
        return tenant(captured)


@contextmanager
def tenant(name):
    token = TENANT.set(name)
    try:
        yield
    finally:
        TENANT.reset(token)
