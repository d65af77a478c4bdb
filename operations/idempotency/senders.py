"""Tells from its headers whether a browser has sent a request, and how."""

from enum import Enum, auto

from django.http import HttpRequest

# Node's ``fetch`` sends ``Sec-Fetch-Mode`` too, so that header doesn't show a browser.
_OF_SCRIPT = ("HTTP_HX_REQUEST", "HTTP_X_REQUESTED_WITH", "HTTP_SEC_FETCH_SITE", "HTTP_ORIGIN")


class Sender(Enum):
    #: The browser is leaving its page, and shows only the response to the last click.
    NAVIGATION = auto()
    #: A page's script, such as htmx, sends it. That may use one token many times on purpose.
    SCRIPT = auto()
    #: It is no browser.
    OTHER = auto()


def sender_of(request: HttpRequest) -> Sender:
    meta = request.META
    # On plain HTTP a browser sends no Sec-Fetch headers, and only a navigation asks for HTTPS.
    without_fetch_mode = "navigate" if "HTTP_UPGRADE_INSECURE_REQUESTS" in meta else ""
    is_navigation = meta.get("HTTP_SEC_FETCH_MODE", without_fetch_mode) == "navigate"
    # The browser in an Android app names that app in X-Requested-With, also when it navigates.
    is_ajax = "HTTP_HX_REQUEST" in meta or meta.get("HTTP_X_REQUESTED_WITH") == "XMLHttpRequest"
    if is_navigation and not is_ajax:
        return Sender.NAVIGATION
    if any(name in meta for name in _OF_SCRIPT):
        return Sender.SCRIPT
    return Sender.OTHER
