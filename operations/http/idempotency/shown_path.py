"""Hides the secrets in a request's path, before the path is stored and shown in the admin."""

import re

from django.http import HttpRequest
from django.urls import get_resolver

from operations.observability.redaction import redact
from operations.observability.secret_patterns import Place, is_secret, without
from operations.observability.stored_text import storable

#: The stored path is cut off after this many characters.
LIMIT = 500
_ID = re.compile(r"(.*_)?(pk|id|slug)")
_CODE_OR_KEY = re.compile(r"(.*code|.*key|otp|pin)s?")


def shown_path(request: HttpRequest) -> str:
    """Hide each parameter of the route, unless it is an integer or is named like an id.

    The path of ``invitations/<code>/accept`` is stored as ``/invitations/[hidden]/accept``.
    """
    path, match = request.path, request.resolver_match
    if match:
        places = _hidden_places(request)
        path = f"/{match.route}" if places is None else without(path, places)
    return storable(redact(path, LIMIT))[:LIMIT]


def _hidden_places(request: HttpRequest) -> list[Place] | None:
    """Return the start and end of each parameter in the path that must be hidden.

    This matches the path again, since Django keeps neither unnamed groups nor groups' positions.

    :returns: None if the patterns no longer fit, as after a change of the language
    """
    tried = getattr(request.resolver_match, "tried", None)
    if not (tried and request.path.endswith(request.path_info)):
        return None
    places, start = [], len(request.path) - len(request.path_info)
    for level in (get_resolver(getattr(request, "urlconf", None)), *tried[-1]):
        found = level.pattern.regex.search(request.path[start:])
        if found is None:
            return None
        names = {number: name for name, number in found.re.groupindex.items()}
        for number, value in enumerate(found.groups(), 1):
            if value and not _is_shown(names.get(number, ""), value):
                places.append((start + found.start(number), start + found.end(number)))
        start += found.end()
    return places


def _is_shown(name: str, value: str) -> bool:
    name = re.sub("(?<=[a-z])(?=[A-Z])", "_", name).lower()
    if any(is_secret(word, value) or _CODE_OR_KEY.fullmatch(word) for word in name.split("_")):
        return False
    is_id = _ID.fullmatch(name) or re.fullmatch("[0-9]+", value)
    return bool(is_id) and not is_secret(name, value)
