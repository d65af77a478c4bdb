"""The path of a request as support may see it."""

from django.http import HttpRequest

from operations.observability.redaction import redact
from operations.observability.secret_patterns import HIDDEN, is_secret
from operations.observability.stored_text import storable

#: Characters that are kept.
LIMIT = 500


def shown_path(request: HttpRequest) -> str:
    """Hide each parameter of the route that a task's argument of that name would hide.

    The path of ``invitations/<token>/accept`` is stored as ``/invitations/[hidden]/accept``.
    """
    path, match = request.path, request.resolver_match
    for name, value in (getattr(match, "captured_kwargs", None) or {}).items():
        if not is_secret(name, value):
            continue
        if match and str(value) not in request.path:  # a converter has made it into another object
            return storable(f"/{match.route}")[:LIMIT]
        path = path.replace(str(value), HIDDEN)
    return storable(redact(path, LIMIT))[:LIMIT]
