"""ETags, and conditional responses for ``If-None-Match``.

A version is a whole number that grows with every change that a client can see. Its ETag is the
number in quotes.

The ETag of a call also has the state, as in ``"2-running"``. That is because a crash of PostgreSQL
may undo the latest claims, and a different change then gets the same version.
"""

import re
from collections.abc import Mapping
from typing import Any

from django.utils.http import parse_etags
from rest_framework.request import Request
from rest_framework.response import Response

#: The client may cache the response, but must revalidate it before each use.
CACHE_CONTROL = "private, no-cache"


#: Extracts our ETag from one that a compressing proxy has changed: nginx to ``W/"3"``, Apache to
#: ``"3-gzip"``, others to ``"3;gzip"``. Clients send the changed ETag back.
_MARKS = re.compile(r'(?:W/)?"(?P<tag>[^"]*?)(?:(?:--?|;)(?:gzip|br|zstd|deflate))?"')


def sent_etags(header: str) -> list[str]:
    """Return the ETags in ``If-Match`` or ``If-None-Match``, without a proxy's changes.

    ``["*"]`` stands for every ETag. The list is empty if the header is malformed.
    """
    return [_MARKS.sub(r'"\g<tag>"', tag) for tag in parse_etags(header)]


def etag(version: int, state: str = "") -> str:
    """Return the strong ETag of a version, quotes included.

    :param state: a call's state
    """
    return f'"{version}-{state}"' if state else f'"{version}"'


def respond(
    request: Request,
    data: Mapping[str, Any],
    version: int,
    headers: Mapping[str, str] | None = None,
    *,
    state: str = "",
) -> Response:
    """Answer with 200 and the data, or with 304 when the client has this version."""
    return respond_with_etag(request, data, etag(version, state), headers or {})


def respond_with_etag(
    request: Request, data: Mapping[str, Any], tag: str, headers: Mapping[str, str]
) -> Response:
    all_headers = {"ETag": tag, "Cache-Control": CACHE_CONTROL, **headers}
    if _is_known(request, tag):
        return Response(status=304, headers=all_headers)
    return Response(data, headers=all_headers)


def _is_known(request: Request, tag: str) -> bool:
    """Whether ``If-None-Match`` names this ETag."""
    header = request.META.get("HTTP_IF_NONE_MATCH", "")
    if header in ("", tag):  # the two usual cases need no parsing
        return bool(header)
    known = sent_etags(header)
    return known == ["*"] or tag in known
