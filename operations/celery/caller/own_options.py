"""The options of ``apply_async()`` that are meant for Sekali, and that Celery must not get."""

from typing import Any

from operations.celery.calls.message import OWN

#: The name of an internal option of ``delay_on_commit()``. Its value is a function that registers a
#: callback for after the commit, and becomes :attr:`KeptMessages.on_commit`.
ON_COMMIT = "sekali_on_commit"
#: The option by which ``delay_on_commit()`` says that the call was already accepted, and must not
#: be rejected now. The value is the name of the :class:`Kind` that was checked.
ADMITTED_BY = "sekali_admitted_by"
#: The option by which ``delay_on_commit()`` passes ``HeldCalls.hold``, so that the many calls of
#: one transaction are stored together.
HOLD = "sekali_hold"
_OWN_OPTIONS = ("key", "scope", "owner", ON_COMMIT, ADMITTED_BY, HOLD)


def take(options: dict[str, Any]) -> dict[str, Any]:
    """Remove Sekali's options, and return them."""
    stamps = options.get("stamped_headers") or ()
    return {
        name: options.pop(name) for name in _OWN_OPTIONS if name in options and name not in stamps
    }


def strip_ticket(options: dict[str, Any]) -> None:
    """Remove the ticket, the header that names a call's row, from the options of a new call.

    A retry inherits the headers of the running call, and must not name that call's row.
    """
    if OWN in (options.get("headers") or ()):
        options["headers"] = {
            name: each for name, each in options["headers"].items() if name != OWN
        }
