"""Finds the URLs under which the project has mounted Sekali's REST API and the admin."""

from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from django.http import HttpRequest
from django.urls import NoReverseMatch, URLResolver, get_resolver, reverse

#: The name of the first URL in ``operations.api.status_urls``.
OPERATIONS = "sekali-operations"


def operations_url(request: HttpRequest) -> str:
    """Return the path of the REST API's list of calls, or "" if the URLconf lacks it."""
    match = request.resolver_match
    resolver = get_resolver(getattr(request, "urlconf", None))
    arguments = tuple((name, str(value)) for name, value in match.kwargs.items()) if match else ()
    return _operations_url(resolver, request.path, arguments)


@lru_cache(maxsize=256)
def _operations_url(
    resolver: URLResolver, _path: str, arguments: tuple[tuple[str, str], ...]
) -> str:
    """Reverse the list's URL, filling its prefix from the current request's URL arguments.

    ``_path`` only extends the cache key, since the result depends on script prefix and language.
    """
    for name, parameters in _mounts(resolver, OPERATIONS):
        try:
            kwargs = {key: value for key, value in arguments if key in parameters}
            return reverse(name, urlconf=resolver.urlconf_name, kwargs=kwargs)  # type: ignore[arg-type]
        except NoReverseMatch:
            continue
    return ""


def _mounts(entry: Any, wanted: str) -> Iterator[tuple[str, set[str]]]:
    """Yield the namespaced name and the prefix's parameters of each URL named ``wanted``."""
    if isinstance(entry, URLResolver):
        namespace = f"{entry.namespace}:" if entry.namespace else ""
        for inner in entry.url_patterns:
            for name, parameters in _mounts(inner, wanted):
                yield namespace + name, {*parameters, *entry.pattern.regex.groupindex}
    elif entry.name == wanted:
        yield wanted, set()


def is_admin(request: HttpRequest) -> bool:
    """Whether the request is for a page of Django's admin."""
    try:
        return request.path.startswith(reverse("admin:index"))
    except NoReverseMatch:
        return False
