"""The system check of each ``SubmitView`` in the project's URLs.

A project without such a view imports neither REST framework nor Celery for it.
"""

import inspect
from collections.abc import Iterator
from functools import cached_property
from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.urls import URLPattern, URLResolver, get_resolver
from django.utils import functional

from operations import api
from operations.errors import UnknownKind
from sekali import lazy

_COMPUTED = (property, cached_property, functional.cached_property)
_mismatches = lazy.function("operations.celery.endpoint.parameters:mismatches")


def check_views(**_: Any) -> list[checks.CheckMessage]:
    """Report the views that would respond to a valid request with 500."""
    if not getattr(settings, "ROOT_URLCONF", None):
        return []
    messages = []
    for route, in_url, view in _views(get_resolver(), "", set()):
        for message in _check(view, in_url):
            message.obj = f"{type(view).__name__} at {route!r}"
            messages.append(message)
    return messages


def _views(
    resolver: URLResolver, prefix: str, outer: set[str]
) -> Iterator[tuple[str, set[str], "api.SubmitView"]]:
    """Yield each view whose kind is fixed, with its route and the names of its URL parameters."""
    for entry in resolver.url_patterns:
        if not isinstance(entry, URLResolver | URLPattern):
            continue  # Django's own check reports it
        route = f"{prefix}{entry.pattern}"
        names = outer.union(entry.pattern.regex.groupindex)
        if isinstance(entry, URLResolver):
            yield from _views(entry, route, names.union(entry.default_kwargs))
            continue
        cls: Any = getattr(entry.callback, "view_class", None)
        if hasattr(cls, "task_endpoint") and issubclass(cls, api.SubmitView):
            if _prepares_itself(cls):
                continue
            view = cls(**getattr(entry.callback, "view_initkwargs", {}))
            if _has_fixed_kind(view):
                yield route, names.union(entry.default_args), view


def _prepares_itself(cls: type) -> bool:
    """Whether the view's own code runs first. It may set the kind, or need a migrated database."""
    return any(
        inspect.unwrap(getattr(cls, method)) is not inspect.unwrap(getattr(api.SubmitView, method))
        for method in ("__init__", "setup", "dispatch", "initial")
    )


def _has_fixed_kind(view: "api.SubmitView") -> bool:
    """Whether kind and serializer are known without a request."""
    cls = type(view)
    declared: list[object] = [cls.kind, cls.serializer_class]
    if _overrides(view, "get_kind") or any(isinstance(each, _COMPUTED) for each in declared):
        return False
    return cls is api.SubmitView or view.kind != ""


def _overrides(view: "api.SubmitView", method: str) -> bool:
    return getattr(type(view), method) is not getattr(api.SubmitView, method)


def _check(view: "api.SubmitView", in_url: set[str]) -> Iterator[checks.CheckMessage]:
    try:
        endpoint = view.task_endpoint()
    except UnknownKind:
        yield _error(
            f"There is no kind {view.kind!r}. Set kind to an @operation or a Celery task itself."
        )
        return
    except ImproperlyConfigured as error:
        yield _error(str(error))
        return
    if endpoint is None:
        is_ignored = view.serializer_class not in (None, view.get_kind().serializer)
        if is_ignored and not _overrides(view, "get_serializer"):
            # The view works, so it must pass ``check --fail-level WARNING``.
            yield checks.Info(
                "serializer_class has no effect for an operation.",
                hint="Declare it with @operation(serializer=...).",
                id="operations.I041",
            )
        return
    if not _overrides(view, "get_serializer"):
        yield from map(_error, _mismatches(endpoint.task, endpoint.serializer, in_url))
    if why := endpoint.why_not_stored():
        # An error would stop all tests of a project that runs them in eager mode or on SQLite.
        yield checks.Warning(why, id="operations.W040")


def _error(message: str) -> checks.Error:
    return checks.Error(message, id="operations.E040")
