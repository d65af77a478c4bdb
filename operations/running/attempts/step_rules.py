"""The rules that the steps of a stored call share with those of an eager call."""

import hashlib
from typing import Any

from operations.errors import BadResult
from operations.store.running import steps


def key_of_step(id: object, name: str) -> str:
    """Return the idempotency key that ``call()`` gives to its function."""
    return f"{id}:{hashlib.sha256(name.encode()).hexdigest()[:24]}"


def used_twice(name: str) -> ValueError:
    return ValueError(f"The step name {name!r} is used twice. Give each step its own name.")


def stored_result(result: Any, consequence: str = "") -> str:
    """Return the text to store for a result, or raise ``BadResult`` with ``consequence``."""
    try:
        return steps.serialize(result)
    except (TypeError, ValueError, RecursionError) as error:
        raise BadResult(
            f"The result of the step cannot be stored: {error} Instead of this "
            f"{type(result).__name__}, return only what you need, such as an id, "
            f"response.json() or None.{consequence}"
        ) from error
