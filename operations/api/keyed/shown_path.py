"""The path of a request as support may see it."""

from django.http import HttpRequest

from operations.observability.redaction import HIDDEN, is_secret, redact
from operations.observability.stored_text import storable

#: Characters that are kept.
LIMIT = 500


def shown_path(request: HttpRequest) -> str:
    """Hide each parameter of the route that a task's argument of that name would hide.

    The path of ``invitations/<token>/accept`` is stored as ``/invitations/[hidden]/accept``.
    """
    path, match = request.path, request.resolver_match
    for name, value in (match.captured_kwargs or {}).items() if match else ():
        if match and is_secret(name, value):
            # A converter may have made the text into another object. The route has no values.
            is_found = str(value) in request.path
            path = path.replace(str(value), HIDDEN) if is_found else f"/{match.route}"
    return storable(redact(path, LIMIT))[:LIMIT]
