"""An app written for the first release. Each effect is one group in Django's own table."""

import os
from datetime import date
from decimal import Decimal
from uuid import uuid4

from django.contrib.auth.models import Group
from rest_framework import serializers

from operations import BadPayload, DependencyError, NotReady, Refused, operation

TROUBLE = {
    "failed": Refused("too_heavy", "It is too heavy."),
    "retrying": DependencyError("courier", "It does not respond."),
    "deferred": NotReady(600),
    **dict.fromkeys(["dead", "replayed", "discarding"], BadPayload("No such street.")),
}


class Parcel(serializers.Serializer):
    state = serializers.CharField()
    price = serializers.DecimalField(6, 2)
    day = serializers.DateField()
    pieces = serializers.IntegerField(default=1)


def recall(claim, parcel):
    with claim.fenced():
        Group.objects.create(name=f"recalled {uuid4()}")
        claim.finish(None)


@operation(
    "parcels.send", serializer=Parcel, resource="parcel:{state}", atomic=False, compensate=recall
)
def send(claim, parcel):
    assert (parcel["price"], parcel["day"], parcel["pieces"]) == (
        Decimal("9.50"),
        date(2026, 1, 2),
        1,
    )
    state = parcel["state"]
    if os.environ.get("BEFORE_UPGRADE"):
        if state == "discarding":
            with claim.fenced():
                Group.objects.create(name=f"{state} {uuid4()}")
        if state == "running":
            os._exit(0)
        if state in TROUBLE:
            raise TROUBLE[state]
    with claim.fenced():
        Group.objects.create(name=f"{state} {uuid4()}")
        claim.finish({"sent": state})


@operation("parcels.hold", serializer=Parcel)
def hold(claim, parcel):
    """Is paused before the upgrade."""
