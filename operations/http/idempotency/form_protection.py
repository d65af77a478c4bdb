"""Decides whether a form is protected against a second click, and logs the view otherwise."""

import inspect
from enum import Enum
from typing import Any
from weakref import WeakKeyDictionary

from django.http import HttpRequest
from rest_framework.views import APIView

from operations.http.idempotency import responses
from operations.http.idempotency.senders import Sender, sender_of
from operations.observability import logs
from sekali.annotations import instance_of
from sekali.database import is_postgres

log = logs.get_logger(__name__)

#: The entry of ``request.META`` in which ``resend_requests()`` finds the :class:`Unprotected`.
REPORT = "sekali.form_not_protected"


class Ending(Enum):
    """The outcomes of a request for which the view isn't logged as unprotected."""

    STORED = "Its repeat gets its response."
    ONLY_STATUS = "Its repeat doesn't run, but the response is too large to store."
    REFUSED = "It may be sent again, as any request with this status."
    NO_FORM = "Without a key, a client that is no browser expects no protection."


class Unprotected(Enum):
    """The reason why a second click runs the view again, and the remedy."""

    IN_DISPATCH = ("Its class responds in dispatch(), before the key", "Do the work in post().")
    SCRIPT = (
        "A script sends it without a key of its own",
        "Let it send a new key for each action, as the guide to forms shows.",
    )
    DRF = ("A view of DRF gets it without a key", "Use field= and {% idempotency_key %}.")
    NO_TOKEN = (
        "It has neither a key nor a CSRF token of its own",
        "Put {% csrf_token %} into the form, and don't cache the page for guests.",
    )
    DATABASE = ("Its database is not PostgreSQL", "Use PostgreSQL wherever forms must count once.")
    TOO_LARGE = (
        "Its response is streamed or larger than 1 MiB",
        "Redirect to a URL that serves that response.",
    )

    @property
    def text(self) -> str:
        reason, remedy = self.value
        return f"{reason}, so a second click runs it again. {remedy}"


#: What this process has reported, by the function or the class of a view.
_reported: WeakKeyDictionary[Any, set[tuple[str, Unprotected]]] = WeakKeyDictionary()


def decide(
    view: Any,
    request: HttpRequest,
    response: Any,
    *,
    has_key: bool,
    has_reached_handler: bool = True,
) -> Ending | Unprotected:
    """Return whether a request's response is stored, or else why not.

    :param has_key: the request has an idempotency key, or a CSRF token that serves as one
    """
    sender, is_redirect = sender_of(request), response.status_code >= 300
    if sender is Sender.OTHER and not has_key:
        return Ending.NO_FORM
    if not responses.uses_key(response):
        return Ending.REFUSED
    if not has_reached_handler:
        is_access_check = is_redirect and hasattr(view, (request.method or "").lower())
        return Ending.REFUSED if is_access_check else Unprotected.IN_DISPATCH
    if not has_key and sender is Sender.SCRIPT:
        return Unprotected.SCRIPT
    if not has_key:
        return Unprotected.DRF if isinstance(view, APIView) else Unprotected.NO_TOKEN
    if not is_postgres():
        return Unprotected.DATABASE
    # After a download, only a form from JavaScript stays protected. An ordinary submission must run
    # again: the browser drops the first click's response, so the user would lack the file.
    is_script = sender is Sender.SCRIPT
    if responses.is_too_large(response):
        return Ending.ONLY_STATUS if is_script or is_redirect else Unprotected.TOO_LARGE
    return Ending.STORED


def report(view: Any, request: HttpRequest, ending: Ending | Unprotected) -> None:
    """Log a form that is not protected, once for each view, reason and process."""
    if not isinstance(ending, Unprotected):
        return
    request.META[REPORT] = ending
    owner, name = _owner_and_name(view)
    reported = _reported.setdefault(owner, set())
    if (name, ending) not in reported:
        reported.add((name, ending))
        route = request.resolver_match.route if request.resolver_match else ""
        log.warning(
            "form_not_protected", extra={"view": name, "route": route, "reason": ending.text}
        )


def _owner_and_name(view: Any) -> tuple[Any, str]:
    """Return the function or class under which a view's reports are noted, and its dotted name.

    A method is named after its object's class, since all admins inherit ``changeform_view``. Each
    action of a ``ViewSet`` counts as a view, because it needs a key of its own.
    """
    if inspect.isfunction(view) and instance_of(view) is None:
        return view, f"{view.__module__}.{view.__qualname__}"
    cls = type(instance_of(view) or view)
    method = getattr(view, "action" if isinstance(view, APIView) else "__name__", None) or ""
    return cls, f"{cls.__module__}.{cls.__qualname__}.{method}".removesuffix(".")
