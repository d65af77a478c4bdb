"""The order in which waiting calls make the trial requests of a circuit breaker.

If one call made every trial, it would use up its retries, and its bad input could keep the breaker
open for all others. So trials take turns: among tasks, then between the newest and the oldest
untried call, and then among the calls that were tried longest ago.
"""

from collections.abc import Iterable, Sequence

from operations.store.database import Row

#: Seconds for which a task keeps its turn without making a request. Its queue or its first lines
#: may be slow, and a quicker task would then make every trial.
PATIENCE = 10


def in_turn(names: Sequence[str], trials: int) -> list[tuple[str, bool]]:
    """Return the tasks in the order in which to offer them the next trial.

    Each comes with the value of ``newest_first`` for :func:`ordered`.

    :param names: the tasks and operations that have waiting calls, sorted
    :param trials: how many trials the breaker has had
    """
    turns = (divmod(trials + later, len(names)) for later in range(len(names)))
    return [(names[index], lap % 2 == 0) for lap, index in turns]


def ordered(rows: Iterable[Row], newest_first: bool) -> list[Row]:
    """Sort calls of one task by their ``seq`` and ``started_at``, with the next trial's first."""
    by_age = sorted(rows, key=lambda row: row["seq"], reverse=newest_first)
    return sorted(by_age, key=lambda row: row["started_at"].timestamp() if row["started_at"] else 0)
