"""An app written for 0.4.0, with the options that release added."""

import os
from datetime import timedelta
from decimal import Decimal

from journeys.operations import effect

from operations import BadPayload, operation


@operation("deliveries.notify", rate="1/s", rate_key="{courier}", expires=timedelta(days=1))
def notify(name: str, courier: str) -> str:
    return effect(name)


@operation("deliveries.count", unique="{depot}", debounce=timedelta(hours=1))
def count(name: str, depot: str) -> str:
    return effect(name)


@operation("deliveries.load", resource="ramp", order="fifo", on_dead="block")
def load(name: str) -> str:
    if name == "load-0" and os.environ["RELEASE"] == "old":
        raise BadPayload("It does not fit.")
    return effect(name)


def apologize(name: str, value: Decimal, error) -> None:
    assert (value, error["category"]) == (Decimal("2.50"), "data")
    effect(f"{name}-apology")


@operation("deliveries.lose", on_failure=apologize)
def lose(name: str, value: Decimal) -> None:
    raise BadPayload("No such street.")


def by_air(_key: str) -> str:
    if os.environ["RELEASE"] == "old":
        raise ConnectionError("Fog.")
    return effect("by-air")


@operation("deliveries.send", atomic=False)
def send(claim) -> str:
    try:
        claim.call("air", by_air)
    except ConnectionError:
        claim.step("road", effect, "by-road")
    claim.wait_for("go", timeout=3600)
    return effect("sent")


@operation("deliveries.rest", atomic=False)
def rest(claim) -> str:
    claim.step("park", effect, "parked")
    claim.sleep("night", 1)
    return effect("rested")
