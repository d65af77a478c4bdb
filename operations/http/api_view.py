"""The base of all API views. It needs no middleware and no ``REST_FRAMEWORK`` setting."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

from django.db import connections, transaction
from django.http import Http404, HttpRequest
from django.http.response import HttpResponseBase
from rest_framework.exceptions import APIException, NotAuthenticated
from rest_framework.metadata import SimpleMetadata
from rest_framework.permissions import AllowAny
from rest_framework.renderers import JSONRenderer
from rest_framework.request import Request
from rest_framework.settings import api_settings
from rest_framework.versioning import URLPathVersioning
from rest_framework.views import APIView

from operations.http.content_negotiation import LenientNegotiation
from operations.http.error_handlers import exception_handler
from operations.http.json_parser import StrictJSONParser
from operations.http.middleware import observe
from operations.http.rate_limits import ReadLimit
from operations.http.request_body import LimitedRequest, read_body
from operations.models import Operation


class ApiView(APIView):
    """Reads strict JSON of limited size, logs each request, and reports errors as problems.

    Authentication and permissions are the project's. Anonymous callers are rejected even where the
    project's default is ``AllowAny``: a view admits them by listing ``AllowAny`` in its own
    ``permission_classes``, or by having no permission or authentication classes.

    ``ATOMIC_REQUESTS`` does not apply, since a call must be committed before the response reports
    it or waits for it.
    """

    parser_classes = [StrictJSONParser]
    renderer_classes = [JSONRenderer]
    content_negotiation_class = LenientNegotiation
    throttle_classes = [ReadLimit]
    metadata_class = SimpleMetadata
    versioning_class = None
    #: Tells ``DjangoModelPermissions``, a common default, which permissions to require.
    queryset = Operation.objects.none()
    #: The ``Vary`` header. It names ``Authorization`` because two users of one browser may get the
    #: same ETag for the same URL.
    vary = "Authorization, Prefer"

    @classmethod
    def as_view(cls, **initkwargs: Any) -> Any:
        view = super().as_view(**initkwargs)
        for alias in connections:
            view = transaction.non_atomic_requests(using=alias)(view)
        return view

    @property
    def default_response_headers(self) -> dict[str, str]:
        return {**super().default_response_headers, "Vary": self.vary}

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        if issubclass(cast("type", APIView.versioning_class or object), URLPathVersioning):
            # Drop the version from the project's URL prefix, since the view takes no such argument.
            kwargs.pop(api_settings.VERSION_PARAM, None)
        dispatch = super().dispatch
        response = observe(request, lambda request: dispatch(request, *args, **kwargs))
        response.headers.setdefault("Cache-Control", "no-store")
        return response

    def initialize_request(self, request: HttpRequest, *_args: Any, **_kwargs: Any) -> Request:
        self._django_request = request
        return LimitedRequest(
            request,
            parsers=self.get_parsers(),
            authenticators=self.get_authenticators(),
            negotiator=self.get_content_negotiator(),
            parser_context=self.get_parser_context(request),
        )

    def initial(self, request: Any, *args: Any, **kwargs: Any) -> None:
        self.format_kwarg = None
        if "\0" in request.path_info:  # PostgreSQL would reject NUL in a parameter.
            raise Http404
        # Read the body within its limit before authentication, which may read the body for a CSRF
        # token or a signature.
        request.body = read_body(self._django_request)
        super().initial(request, *args, **kwargs)

    def determine_version(self, request: Any, *args: Any, **kwargs: Any) -> tuple[Any, Any]:
        """Set ``request.version`` for validators, but also serve URLs without a version."""
        scheme: Any = APIView.versioning_class
        if scheme and not self.versioning_class and request.resolver_match:  # type: ignore[redundant-expr]
            with suppress(APIException):
                return scheme().determine_version(request, **request.resolver_match.kwargs), None
        return super().determine_version(request, *args, **kwargs)

    def check_permissions(self, request: Request) -> None:
        if not getattr(request.user, "is_authenticated", False) and not self._admits_anonymous():
            raise NotAuthenticated
        super().check_permissions(request)

    def _admits_anonymous(self) -> bool:
        own = self.permission_classes
        if own is APIView.permission_classes:
            return False
        return not own or AllowAny in own or not self.authentication_classes

    def get_exception_handler(self) -> Callable[..., Any]:
        return exception_handler
