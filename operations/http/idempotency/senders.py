"""Tells from a request's headers whether a browser has sent the request, and how."""

from enum import Enum, auto

from django.http import HttpRequest

# The headers that indicate JavaScript in a browser. ``Sec-Fetch-Mode`` is not among them, because
# Node's ``fetch`` sends it too.
_OF_SCRIPT = ("HTTP_HX_REQUEST", "HTTP_X_REQUESTED_WITH", "HTTP_SEC_FETCH_SITE", "HTTP_ORIGIN")


class Sender(Enum):
    #: An ordinary form submission. The browser shows only the response to the last click.
    NAVIGATION = auto()
    #: JavaScript in a page, such as htmx, which may use one CSRF token for many actions.
    SCRIPT = auto()
    #: A client that is not a browser.
    OTHER = auto()


def sender_of(request: HttpRequest) -> Sender:
    meta = request.META
    # Over plain HTTP a browser sends no Sec-Fetch-Mode. Fall back to Upgrade-Insecure-Requests,
    # which a browser sends when it loads a page, but not from JavaScript.
    without_fetch_mode = "navigate" if "HTTP_UPGRADE_INSECURE_REQUESTS" in meta else ""
    is_navigation = meta.get("HTTP_SEC_FETCH_MODE", without_fetch_mode) == "navigate"
    # Compare the value of X-Requested-With: an Android app's browser sends the app's name there.
    is_ajax = "HTTP_HX_REQUEST" in meta or meta.get("HTTP_X_REQUESTED_WITH") == "XMLHttpRequest"
    if is_navigation and not is_ajax:
        return Sender.NAVIGATION
    if any(name in meta for name in _OF_SCRIPT):
        return Sender.SCRIPT
    return Sender.OTHER
