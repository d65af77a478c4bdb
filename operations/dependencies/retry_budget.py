"""The retry budget of a dependency: how many of its calls may come from retries.

The circuit breakers count the attempts, and reject retries beyond the budget.
"""

from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING

from operations.dependencies.options import clean_policy
from sekali.conf import conf


@dataclass(frozen=True, kw_only=True)
class RetryBudget:
    """How many retries may call a dependency. Each attempt counts only once.

    :param share: retries that are allowed for each first attempt in the last ``window``
    :param floor: retries a second that are allowed in addition
    :param window: seconds or a timedelta
    """

    share: float = 0.2
    floor: float = field(default_factory=lambda: float(conf.SEKALI_RETRY_BUDGET_FLOOR))
    window: float = 60

    if TYPE_CHECKING:

        def __init__(
            self, *, share: float = ..., floor: float = ..., window: float | timedelta = ...
        ) -> None: ...

    def __post_init__(self) -> None:
        clean_policy(self, times=("window",), numbers=("share", "floor"))
