"""The OpenAPI document, the page that shows it, and the redirect to that page."""

from typing import Any

from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.views.decorators.csrf import csrf_exempt
from drf_spectacular.utils import extend_schema
from drf_spectacular.views import SpectacularAPIView, SpectacularSwaggerView
from rest_framework.renderers import JSONRenderer
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from operations.http import problem
from operations.http.content_negotiation import LenientNegotiation
from operations.http.error_handlers import exception_handler

PAGE = "/api/docs"


class _ErrorsInJSON(APIView):
    """Answers errors and OPTIONS in JSON, although the view itself renders YAML or HTML."""

    content_negotiation_class = LenientNegotiation

    def get_exception_handler(self) -> Any:
        return exception_handler

    def finalize_response(
        self, request: Request, response: Any, *args: Any, **kwargs: Any
    ) -> Response:
        if request.method == "OPTIONS" or response.exception:
            request.accepted_renderer = JSONRenderer()
            request.accepted_media_type = JSONRenderer.media_type
        finished: Response = super().finalize_response(request, response, *args, **kwargs)
        return finished


class DocumentView(_ErrorsInJSON, SpectacularAPIView):
    """The document. There is one version in one language, so the query is ignored."""

    authentication_classes = ()

    @extend_schema(exclude=True)
    def get(self, request: Request, *_args: Any, **_kwargs: Any) -> Response:
        document = self.generator_class(urlconf=self.urlconf).get_schema(request, public=True)
        return Response(document)


class SwaggerView(_ErrorsInJSON, SpectacularSwaggerView):
    """The page for people."""

    authentication_classes = ()


@csrf_exempt
def redirect_to_page(request: HttpRequest) -> HttpResponse:
    """Redirect a GET or HEAD request to the API's documentation page."""
    if request.method in ("GET", "HEAD"):
        return HttpResponseRedirect(PAGE)
    detail = f"Only GET works here. The documentation at {PAGE} lists all endpoints."
    return problem.response(
        problem.describe(405, "method_not_allowed", detail), {"Allow": "GET, HEAD"}
    )
