"""The search for requests by key, user and path, and for the request that has made a call.

Only ``key`` and ``expires_at`` have an index, because every request would pay for a further one.
So other searches walk the index of ``expires_at``, newest first and a window at a time. When their
time is up, they say where the next search continues.
"""

import re
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import reduce
from operator import or_
from typing import Any, NamedTuple
from urllib.parse import unquote
from uuid import UUID

from django.db.models import F, Q, QuerySet, Subquery

from operations.definitions import pasted_lists
from operations.models import Operation
from operations.models.requests import LONGEST_REQUEST, Requests
from operations.models.stored_response import has_public_id, public_id_of
from operations.observability.redaction import HIDDEN
from operations.observability.stored_text import storable
from operations.operators.controls.users import users_named_in_any_case
from operations.operators.search import bounded
from sekali.conf import conf

#: The time limit for one search, in seconds.
TIME_LIMIT = 10.0
#: How many requests one query of a search scans.
WINDOW = 50_000
#: The time limit for finding a call's request, in milliseconds. It is short because the call's
#: admin page reloads every few seconds.
CALL_TIME = 500
#: A tolerance for finding a call's request, since a call's stored time may be a little earlier than
#: its request's.
_MARGIN = timedelta(minutes=1)
#: Matches a URL path with an optional method, host and query, as in ``POST /orders?page=2``.
_PATH = re.compile(r"(?:(?P<method>[A-Z]+) +)?(?P<host>https?://[^/?]+)?(?P<path>/[^?]*)(?:\?.*)?")


class Place(NamedTuple):
    """A request's sort key, which marks where a search stops or continues."""

    expires_at: datetime
    created_at: datetime
    id: UUID

    @property
    def public_id(self) -> UUID:
        return public_id_of(self.id, self.created_at)


@dataclass
class Found:
    #: The ids of the matching requests, newest first.
    ids: list[UUID] = field(default_factory=list)
    #: The request at which the next search continues, or None if all have been searched.
    rest: Place | None = None


def find(
    text: str,
    *,
    limit: int,
    among: QuerySet[Any] | None = None,
    start: UUID | None = None,
    seconds: float | None = None,
) -> Found:
    """Find the requests with this id, key, user, caller or path. An empty text finds all.

    :param among: search only these requests
    :param start: continue an earlier search at the request with this public id
    :param seconds: instead of :data:`TIME_LIMIT`
    :raises Requests.DoesNotExist: ``start`` has been pruned or freed
    """
    rows = Requests.objects.all() if among is None else among
    top = Place(*_places(Requests.objects.all()).get(has_public_id(start))) if start else None
    if top:
        rows = rows.filter(expires_at__lte=top.expires_at)
    deadline = time.monotonic() + (seconds or TIME_LIMIT)
    id = _as_id(text)
    # Order by ``created_at``. Ordered by ``expires_at``, the query might scan that column's index
    # instead of using the index of keys.
    of_key = rows.filter(Q(key=text) | (has_public_id(id) if id else Q())).order_by("-created_at")
    found = _first(of_key, limit + 1) if text else []
    wanted = of_user_or_path(text)
    if text and not (found or id):
        wanted |= Q(owner=text) | Q(caller=text)  # for a deleted user, or one without a row
    rest = None
    if wanted or not text:
        walked, rest = _walk(rows.filter(wanted), top, limit, deadline)
        found += walked
    if not (found or rest) and (uuids := pasted_lists.uuids_in(text)):
        keys = Q(key__in=[*uuids, *map(str.lower, uuids), *map(str.upper, uuids)])
        named = reduce(or_, (has_public_id(UUID(each)) for each in uuids), keys)
        found = _first(rows.filter(named).order_by("-created_at"), limit + 1)
    places = sorted(set(found), reverse=True)
    if len(places) > limit:
        rest = max(places[limit], rest or places[limit])
    return Found([place.id for place in places[:limit]], rest)


def of_user_or_path(text: str) -> Q:
    """Return a condition for the user or path that the text names, or else an empty ``Q``.

    A path that ends with ``*`` is a prefix.
    """
    wanted = Q()
    if text and (users := users_named_in_any_case(text)):
        wanted |= Q(owner__in=list(map(str, users)))
    if match := _PATH.fullmatch(text):
        path, method = match["path"], Q(method=match["method"]) if match["method"] else Q()
        if match["host"]:  # decode a full URL, because stored paths are decoded
            path = storable(unquote(path.partition("#")[0]))
        if path.endswith("*"):
            wanted |= method & Q(path__startswith=path.removesuffix("*"))
        else:
            wanted |= method & Q(path__in=[path.rstrip("/"), path.rstrip("/") + "/"])
    return wanted


def about_hidden_parts(text: str) -> list[str]:
    """Return a hint that paths are partly hidden, for a search by path that found nothing."""
    remark = (
        f"Parts of a path may be stored as {HIDDEN}: each parameter that is neither an integer nor "
        "named like an id or a slug, and each code or key. Search for the beginning of the path, "
        "followed by *."
    )
    return [remark] if _PATH.fullmatch(text) else []


def _walk(
    matches: QuerySet[Any], top: Place | None, limit: int, deadline: float
) -> tuple[list[Place], Place | None]:
    """Scan from ``top``. Return the newest matches, and the first unsearched request, if any."""
    found: list[Place] = []
    top = top or _newest(Requests.objects.all())
    with bounded.suppress_timeout():
        while top and len(found) <= limit and (left := deadline - time.monotonic()) > 0:
            with bounded.within(int(left * 1000) + 1):
                bottom = _after_window(top)
                window = matches.filter(expires_at__lte=top.expires_at)
                if bottom:
                    window = window.filter(expires_at__gt=bottom.expires_at)
                found += _first(window.order_by("-expires_at"), limit + 1 - len(found))
            top = bottom
    return found, top


def _after_window(top: Place) -> Place | None:
    """Return the request about ``WINDOW`` rows older than ``top``, where the next scan begins.

    The rows in between are skipped by the index alone.
    """
    older = Requests.objects.filter(expires_at__lt=top.expires_at).order_by("-expires_at")
    end = older.values("expires_at")[WINDOW - 1 : WINDOW]
    return _newest(Requests.objects.filter(expires_at=Subquery(end)))


def _newest(rows: QuerySet[Any]) -> Place | None:
    return next(iter(_first(rows.order_by("-expires_at"), 1)), None)


def _places(rows: QuerySet[Any]) -> QuerySet[Any]:
    return rows.values_list(*Place._fields)


def _first(rows: QuerySet[Any], count: int) -> list[Place]:
    return [Place(*row) for row in _places(rows)[:count]]


def _as_id(text: str) -> UUID | None:
    with suppress(ValueError):
        return UUID(text)
    return None


def request_of(call: Operation, among: QuerySet[Requests]) -> Requests | None:
    """Return the request that has made this call, if it began in the minutes before the call."""
    if not (retentions := _retentions()):  # no request is stored
        return None
    earliest, latest = call.created_at - LONGEST_REQUEST, call.created_at + _MARGIN
    with bounded.suppress_timeout(), bounded.within(CALL_TIME):
        for retention in retentions:
            rows = among.filter(
                expires_at__range=(earliest + retention, latest + retention),
                calls__contains=[call.pk],
            )
            if request := rows.order_by("expires_at").first():
                return request
    return None


def _retentions() -> Collection[timedelta]:
    """Return the retention periods with which stored requests may have been saved.

    Those are ``SEKALI_KEY_RETENTION``, and the periods of the first and the last row to expire. The
    setting may have changed, or may differ in the web processes.
    """
    kept = Requests.objects.annotate(kept=F("expires_at") - F("created_at"))
    first, last = (
        kept.order_by(order).values_list("kept", flat=True)[:1]
        for order in ("expires_at", "-expires_at")
    )
    stored = list(first.union(last))
    return dict.fromkeys([timedelta(seconds=conf.SEKALI_KEY_RETENTION), *stored] if stored else [])
