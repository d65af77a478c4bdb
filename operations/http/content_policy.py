"""A Content-Security-Policy for admin pages, which show text that clients have sent."""

from collections.abc import Callable

from django.http import HttpRequest, HttpResponseBadRequest
from django.http.response import HttpResponseBase

from operations.http.addresses import is_admin

#: The admin has no inline scripts or styles, so it needs no nonces.
POLICY = (
    "default-src 'self'; img-src 'self' data:; object-src 'none'; base-uri 'none'; "
    "form-action 'self'; frame-ancestors 'none'"
)


class ContentPolicyMiddleware:
    """Optional middleware that adds the policy to all admin pages, and rejects NUL in URLs."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        if not is_admin(request):
            return self.get_response(request)
        if "%00" in request.get_full_path():  # PostgreSQL would reject NUL in a query.
            return HttpResponseBadRequest("The URL contains the character NUL.")
        response = self.get_response(request)
        response.headers.setdefault("Content-Security-Policy", POLICY)
        return response
