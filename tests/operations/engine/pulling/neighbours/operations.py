import logging
import os
import threading
from contextlib import nullcontext
from types import SimpleNamespace

import sentry_sdk
from django.contrib.auth.models import Group
from django.db import connection
from django.utils import timezone, translation
from django.utils.translation import trans_real
from sentry_sdk.transport import Transport

from operations import operation
from operations.engine.attempts import session
from operations.observability import logs, redaction
from operations.running.attempts import heartbeat, stored_log

log = logging.getLogger(__name__)
everybody = threading.Barrier(3, timeout=50)
tags = {}


class Nowhere(Transport):
    def capture_envelope(self, envelope):
        pass


def note_tags(event, _):
    tags[event.get("message")] = event.get("tags", {})


sentry_sdk.init(transport=Nowhere(), before_send=note_tags, default_integrations=False)


def look(claim):
    sentry_sdk.capture_message(str(claim.id))
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('app.name', true)")
        (setting,) = cursor.fetchone()
    return {
        "log field": logs.current("name"),
        "language": translation.get_language(),
        "time zone": timezone.get_current_timezone_name(),
        "sentry tag": tags[str(claim.id)].get("name", ""),
        "session setting": setting or "",
    }


def meet(claim, name, language, zone, secret):
    """Everybody changes everything before anybody looks, and nobody ends before all have."""
    before = look(claim)
    everybody.wait()
    translation.activate(language)
    timezone.activate(zone)
    sentry_sdk.set_tag("name", name)
    with connection.cursor() as cursor:
        cursor.execute("SELECT set_config('app.name', %s, false)", [name])
    Group.objects.create(name=f"{name} {claim.id}")
    with logs.context(name=name):
        everybody.wait()
        log.warning("%s knows %s", name, secret)
        during = look(claim)
        rows = sorted(each.name.split()[0] for each in Group.objects.all())
        everybody.wait()
    return {"before": before, "during": during, "rows": rows}


@operation("neighbours.atomic", personal=["secret"])
def atomic(claim, name: str, language: str, zone: str, secret: str):
    return meet(claim, name, language, zone, secret)


@operation("neighbours.loose", personal=["secret"], atomic=False)
def loose(claim, name: str, language: str, zone: str, secret: str):
    return meet(claim, name, language, zone, secret)


class ProcessWide:
    """In place of a context variable."""

    def __init__(self, value):
        self.value = value

    def get(self, _default=None):
        return self.value

    def set(self, value):
        self.value = value
        return nullcontext()

    def reset(self, _):
        pass


# The tests count stored records, which must not depend on how long an attempt takes.
heartbeat.LONG_ATTEMPT = float("inf")

if os.environ.get("SHARE_EVERYTHING"):
    vars(logs)["_context"] = ProcessWide(dict)
    vars(redaction)["_personal"] = ProcessWide(())
    vars(stored_log)["_current"] = ProcessWide(None)
    vars(trans_real)["_active"] = SimpleNamespace()
    vars(timezone)["_active"] = SimpleNamespace()
    vars(sentry_sdk)["isolation_scope"] = lambda: nullcontext(sentry_sdk.get_isolation_scope())
    vars(sentry_sdk)["set_tag"] = sentry_sdk.get_global_scope().set_tag
    vars(session)["_resetting"] = lambda _: ["SELECT 1"]
