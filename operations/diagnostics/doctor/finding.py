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
    :param subject: names the problem for as long as it lasts, while its text changes. People are
        notified only of problems that have one, and these must quote no arguments
    :param page: the model whose list in the admin tells more, or that and a primary key
    :param hides_others: the check may not have seen its other problems, so none has ended
    :param stands_for: the same, but only for the problems whose subjects begin with these words
    """

    problem: str
    action: str
    runbook: str = ""
    advice: bool = False
    subject: str = ""
    page: tuple[str, ...] = ("overview",)
    hides_others: bool = False
    stands_for: str = ""


#: A check finds nothing if all is well. It may raise any exception.
Check = Callable[[], Iterable[Finding]]
