"""Lets a decorated function serve as an endpoint of Django Ninja, if the project uses that.

Ninja authenticates before it calls the function, and serializes the result afterwards. So the
request begins around Ninja's operation, and only its key is taken at the function.
"""

import inspect
import sys
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from typing import Any

from django.http import HttpRequest
from django.utils.encoding import force_bytes

from operations.idempotency import dispatching


def prepare(wrapper: Any, function: dispatching.Function) -> None:
    """Mark the wrapper for ``@api.post()``. The marks mean nothing to Django's own URLs."""
    if "ninja" not in sys.modules:
        return

    def around(run: Callable[..., Any]) -> Callable[..., Any]:
        operation = inspect.unwrap(run).__self__

        @wraps(run)
        def run_with_key(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
            if not issubclass(type(request), HttpRequest):
                request = _instead_of_mock(request)
            _complete_test_request(request)
            endpoint = function._replace(api=operation.api)
            return dispatching.run(endpoint, run, request, *args, **kwargs)

        return run_with_key

    import_module("ninja.decorators").decorate_view(around)(wrapper)
    # Ninja would look for the names in postponed annotations in the wrapper's module.
    annotations = inspect.signature(function.view).parameters.values()
    if any(isinstance(each.annotation, str) for each in annotations):
        signatures = import_module("ninja.signature.utils")
        wrapper.__signature__ = signatures.get_typed_signature(function.view)


def _instead_of_mock(mock: Any) -> HttpRequest:
    """In earlier releases, Ninja's ``TestClient`` sends a ``Mock`` with only a few attributes."""
    request = HttpRequest()
    vars(request).update(vars(mock), _body=force_bytes(mock.body))
    return request


def _complete_test_request(request: HttpRequest) -> None:
    """Ninja's ``TestClient`` names no host, and doesn't write its headers in capitals."""
    if "SERVER_NAME" not in request.META and "HTTP_HOST" not in request.META:
        host = {"SERVER_NAME": "testserver", "SERVER_PORT": "80"}
        request.META.update(host | {name.upper(): value for name, value in request.META.items()})
