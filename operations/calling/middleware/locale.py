"""Middleware that carries the caller's language and time zone to the worker."""

import datetime as dt
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.utils import timezone, translation


class Locale:
    """Runs each call in its caller's language and time zone."""

    def capture(self) -> dict[str, Any]:
        """Return the language, and the name of the zone or else its offset in seconds."""
        zone = timezone.get_current_timezone()
        # zoneinfo has the zone's name in ``key``, and pytz in ``zone``.
        name = getattr(zone, "key", None) or getattr(zone, "zone", None)
        offset = dt.datetime.now(zone).utcoffset() or dt.timedelta()
        return {"language": translation.get_language(), "timezone": name or offset.total_seconds()}

    @contextmanager
    def around(self, claim: Any, captured: dict[str, Any] | None) -> Iterator[None]:  # noqa: ARG002
        """Activate the captured language and time zone. Without them, the defaults apply."""
        if captured is None:
            yield
            return
        zone = captured["timezone"]
        if not isinstance(zone, str):
            zone = dt.timezone(dt.timedelta(seconds=zone))
        with translation.override(captured["language"]), timezone.override(zone):
            yield
