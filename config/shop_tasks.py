"""Reads ``SHOP_TASKS``, which chooses the Celery application before the settings are loaded."""

from dataclasses import replace
from typing import Any, Literal

from sekali import env


def read() -> bool | Literal["all"]:
    """Return ``"all"``, or else the variable's value as a flag."""
    flag_or_all = replace(env.flag, parse=_parse, form="one of 1, 0, true, false or all")
    return flag_or_all(
        "SHOP_TASKS",
        False,
        "With all, reviews, syncs, restocks and Stripe's events use Celery tasks. With 1, reviews "
        "use an operation. Set this variable for every role, and run the role restocking.",
    )


def _parse(text: str) -> Any:
    return "all" if text.lower() == "all" else env.flag.parse(text)
