"""Handles a request with an idempotency key for a view of Django REST framework.

DRF makes a view instance for each request, and only that instance is changed. Its handler, such as
``post()``, is wrapped, because the user and the tenant are known once DRF calls the handler.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from django.http import HttpRequest
from rest_framework.exceptions import ErrorDetail
from rest_framework.response import Response
from rest_framework.views import APIView

from operations.http.idempotency import responses
from operations.http.idempotency.options import Options
from operations.http.idempotency.request import KeyedRequest
from operations.http.problem import MEDIA_TYPE, ApiProblem
from operations.models import StoredResponse


class RestRequest(KeyedRequest):
    def __init__(self, view: Any, request: HttpRequest, options: Options) -> None:
        super().__init__(view, request, options)
        cls = type(view)
        self._may_nest = cls.dispatch is not APIView.dispatch or cls.initial is not APIView.initial
        self._replace_handler()
        view.handle_exception = partial(self._handle_exception, view.handle_exception)

    def _user(self) -> Any:
        return self._handlers_request.user

    def _handle_exception(self, handle: Callable[[Exception], Any], exc: Exception) -> Any:
        with self._transaction.handling_exception():
            response = handle(exc)
        if self._problem is not None and exc is self._problem:
            _complete(response, self._problem, self._view.request)
        self._roll_back_if_failed(response)
        return response

    def _handle_late(self, error: Exception) -> Any:
        view = self._view
        # Reset the headers, because ``finalize_response()`` has already run once and removed
        # ``Vary``.
        view.headers = view.default_response_headers
        response = view.handle_exception(error)
        view.response = view.finalize_response(view.request, response, *view.args, **view.kwargs)
        return view.response

    def _instead_of_repeat(self) -> Response:
        """Return the placeholder 409 that the view's own code sees for a duplicate request.

        The project's ``finalize_response()`` is skipped, unless the view overrides ``initial()``.
        It may then have to clean up what ``initial()`` has begun.
        """
        view = self._view
        if type(view).initial is APIView.initial:
            view.finalize_response = partial(APIView.finalize_response, view)
        detail = ErrorDetail("The client gets the response to its first request.", "replayed")
        return Response({"detail": detail}, 409, headers={responses.REPLAYED: "true"})

    def _replay(self, first: StoredResponse) -> Any:
        """Return the stored response, with DRF's attributes that tests and middleware expect."""
        view, response = self._view, responses.fill(Response(), first)
        if "json" in response.get("Content-Type", ""):
            with suppress(ValueError):
                response.data = json.loads(response.content)
        response.accepted_renderer = getattr(view.request, "accepted_renderer", None)
        response.accepted_media_type = getattr(view.request, "accepted_media_type", None)
        response.renderer_context = view.get_renderer_context()
        return response


def _complete(response: Any, problem: ApiProblem, request: Any) -> None:
    """Add the problem's headers, fields and media type, which DRF's exception handler leaves out.

    A body in the project's own error format stays unchanged. A header then names the problem, so
    that a client can tell whether to keep its key.
    """
    for name, value in problem.headers.items():
        response.headers.setdefault(name, value)
    data = getattr(response, "data", None)
    if isinstance(data, dict) and data.get("detail") == problem.detail:
        response.data = problem.problem | data
        if request.accepted_renderer.media_type == "application/json":
            response.content_type = MEDIA_TYPE
    else:
        response["Sekali-Problem"] = problem.default_code
