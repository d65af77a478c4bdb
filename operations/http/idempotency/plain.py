"""Handles a request with an idempotency key for a view of Django or of Django Ninja."""

from collections.abc import Callable
from typing import Any

from django.core.exceptions import BadRequest, PermissionDenied, SuspiciousOperation
from django.http import Http404, HttpRequest, HttpResponse
from django.http.multipartparser import MultiPartParserError
from django.views import View

from operations.http import problem as problems
from operations.http.idempotency import responses
from operations.http.idempotency.options import Options
from operations.http.idempotency.request import KeyedRequest
from operations.http.problem import ApiProblem
from operations.models import StoredResponse

#: Django turns these into a response with this status, once they have left the view.
_REFUSALS: dict[type[Exception], int] = {
    Http404: 404,
    PermissionDenied: 403,
    BadRequest: 400,
    SuspiciousOperation: 400,
    MultiPartParserError: 400,
}


class PlainRequest(KeyedRequest):
    """Runs a view outside DRF under the request's key.

    A class's handler, such as ``post()``, is wrapped here to go through :meth:`handle`. For a
    function, the decorator's wrapper calls :meth:`handle`.

    :param api: the ``NinjaAPI`` of an endpoint
    """

    def __init__(self, view: Any, request: HttpRequest, options: Options, api: Any = None) -> None:
        super().__init__(view, request, options)
        self._api = api
        self._may_nest = api is not None or isinstance(view, View)
        if isinstance(view, View):
            self._replace_handler()

    def respond(self, dispatch: Callable[[], Any]) -> Any:
        """Call the view, and treat ``Http404`` and the like as a 4xx response in the transaction.

        So such an exception causes no rollback. It is raised again afterwards, and Django then
        makes its page, so a stored response has only the status.
        """
        refusals: list[Exception] = []

        def dispatch_or_refuse() -> Any:
            try:
                return dispatch()
            except tuple(_REFUSALS) as refusal:
                refusals.append(refusal)
                statuses = (code for cls, code in _REFUSALS.items() if isinstance(refusal, cls))
                return HttpResponse(status=next(statuses))

        response = super().respond(dispatch_or_refuse)
        if refusals:
            raise refusals.pop()
        return response

    def handle(self, request: Any, handler: Callable[[], Any]) -> Any:
        try:
            return super().handle(request, handler)
        except ApiProblem as problem:
            if problem is not self._problem:
                raise
            return self._response_to(problem)

    def _response_to(self, problem: ApiProblem) -> HttpResponse:
        return problems.response(problem.problem, problem.headers)

    def _user(self) -> Any:
        """Return Ninja's ``request.auth`` if that is set, and otherwise ``request.user``.

        ``auth`` may be a mere token. If it has no ``pk``, a logged-in user takes precedence.
        """
        user = getattr(self._handlers_request, "user", None)
        auth = getattr(self._handlers_request, "auth", None) if self._api else None
        if not auth or (not hasattr(auth, "pk") and getattr(user, "is_authenticated", False)):
            return user
        return auth

    def _handle_late(self, error: Exception) -> Any:
        if self._api is None:
            raise error  # for ``process_exception()`` of the project's middleware
        return self._api.on_exception(self._request, error)

    def _instead_of_repeat(self) -> HttpResponse:
        return HttpResponse(status=409, headers={responses.REPLAYED: "true"})

    def _replay(self, first: StoredResponse) -> Any:
        return responses.fill(HttpResponse(), first)
