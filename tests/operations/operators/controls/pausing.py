"""Pauses kinds, lets the time of a pause pass, and tells what may start."""

import io
from datetime import timedelta

from django.core.management import call_command
from django.db.models import F

from operations.models import KindControl, Operation, Pause
from operations.store.claiming import claims
from operations.store.controls import pauses

PAGE = "/admin/operations/kindcontrol/pause/"


def kinds(*arguments):
    call_command(
        "sekali", "tasks", *arguments, stdout=(output := io.StringIO()), stderr=io.StringIO()
    )
    return output.getvalue()


def starts(handle):
    row = Operation.objects.get(pk=handle.id)
    return claims.claim(row.pk, row.kind, claimed_by="test", fifo=False) is not None


def time_passes(time=timedelta(hours=1)):
    past = F("paused_until") - time
    for model in (Pause, KindControl):
        model.objects.exclude(paused_until=None).update(paused_until=past)
    pauses.end_due()


def paused():
    return set(KindControl.objects.filter(paused=True).values_list("kind", flat=True))
