"""The ways in which a worker can end its own attempt, as data. ``settlement.py`` writes them."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from operations.choices import Category


@dataclass(frozen=True)
class Failure:
    """What went wrong, for the history and the dead letter."""

    category: Category
    error_type: str
    message: str
    traceback: str = ""
    dependency: str = ""
    signature: str = ""
    #: True if the error has followed a function that had finished, and that a replay would repeat.
    function_finished: bool | None = None
    #: A ``LinksSent``, if that function is a task with links.
    links_sent: str = ""


@dataclass(frozen=True)
class Unreported:
    """The success of a task that Celery has not heard of; see ``states.unreported``."""

    report: str
    is_pickled: bool
    has_links: bool
    reason: str
    #: Seconds after which the dispatcher gives up.
    lifetime: float | None


@dataclass(frozen=True)
class Done:
    """It succeeded, and its effects are committed."""

    #: As JSON data, for REST clients and operators.
    result: Any
    #: With its types and secrets, as JSON text. Empty if ``result`` will do.
    returned: str | None = None
    #: JSON text that replaces the stored input, which a Celery task does not keep.
    payload: str | None = None
    #: Seconds after which the result is erased.
    keep_result: float | None = None
    #: The results for ``ClaimedRow.others``, if they have any.
    others: Sequence["Done"] = ()
    #: Where a Celery task's result quotes a secret, which its stored arguments may not tell.
    quoted: Sequence[tuple[int, int]] = ()
    unreported: Unreported | None = None


@dataclass(frozen=True)
class Refusal:
    """It ended with a final business answer."""

    code: str
    detail: str
    #: JSON text that replaces the stored input.
    payload: str | None = None
    #: The error of a Celery task whose retry runs as another call. The attempt counts as retried.
    retried: Failure | None = None


@dataclass(frozen=True)
class Retry:
    """It failed, and is tried again after ``delay`` seconds. The attempt is counted."""

    failure: Failure
    delay: float
    #: It counts towards ``SEKALI_MAX_BUG_RETRIES``, whatever the category of its failure.
    is_unexpected: bool = False


@dataclass(frozen=True)
class Defer:
    """It cannot run now, and is tried again after ``delay`` seconds. Nothing is counted.

    ``began`` says whether the handler had begun.
    """

    delay: float
    why: str
    began: bool
    #: The delay counts towards ``SEKALI_DEFER_LIMIT``.
    is_limited: bool = True
    #: The handler did not ask to wait, but was stopped. So the history records its attempt.
    is_interruption: bool = False


class Split(Defer):
    """A batch has failed, and its items are tried again in smaller ones. Nothing is counted."""


@dataclass(frozen=True)
class Dead:
    """It failed for good, and an operator must act."""

    failure: Failure


Ending = Done | Refusal | Retry | Defer | Dead
