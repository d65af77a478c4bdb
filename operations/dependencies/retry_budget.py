"""The retry budget of a dependency: how many of its calls may come from retries.

The circuit breakers count the attempts, and reject retries beyond the budget.
"""

from dataclasses import dataclass, field

from sekali.conf import conf


@dataclass(frozen=True, kw_only=True)
class RetryBudget:
    """How many retries may call a dependency. Each attempt counts only once.

    :param share: retries that are allowed for each first attempt in the last ``window``
    :param floor: retries a second that are allowed in addition
    :param window: seconds
    """

    share: float = 0.2
    floor: float = field(default_factory=lambda: float(conf.SEKALI_RETRY_BUDGET_FLOOR))
    window: float = 60
