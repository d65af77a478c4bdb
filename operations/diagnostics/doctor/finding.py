"""What a check reports."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

RUNBOOK = (Path(__file__).parent / "runbook").resolve()


@dataclass(frozen=True)
class Finding:
    """Something that is wrong.

    :param action: what to do about it, with commands
    :param runbook: the name of its page in the runbook
    :param advice: a suggestion, which does not fail ``manage.py doctor``
    """

    problem: str
    action: str
    runbook: str = ""
    advice: bool = False


#: A check finds nothing if all is well. It may raise any exception.
Check = Callable[[], Iterable[Finding]]
