"""Asks the dependencies that a task or operation declares whether an attempt may start."""

from contextlib import ExitStack

from operations.definitions import Kind
from operations.dependencies import registered
from operations.dependencies.calling_attempt import Admission
from operations.observability import logs
from operations.running.attempts import endings
from operations.running.attempts.claim import Claim
from operations.store.ending.ending_types import Retry

log = logs.get_logger(__name__)


class Admissions(ExitStack):
    """Keeps an attempt's trials and its places in bulkheads until the end of a ``with`` block."""

    def __init__(self) -> None:
        super().__init__()
        self.by_name: dict[str, Admission] = {}

    def ask(self, claim: Claim) -> None:
        """Get the admission of each declared dependency, or raise ``NotReady``."""
        # Sort the names, so that two attempts don't each take what the other one needs next.
        for dependency in registered(sorted(set(claim.kind.dependencies))):
            retry, waited = endings.tries_of(claim) > 1, endings.seconds_waited(claim)
            if dependency._decides_before_start:
                admitted = dependency._admitted(retry=retry, waited=waited)
                self.by_name[dependency.name] = self.enter_context(admitted)
            elif refusal := dependency.refusal(waited):
                raise refusal


def warn_if_unlisted(kind: Kind, ending: endings.AnyEnding) -> None:
    """Warn once about a task that spends a retry on a service whose breaker can't hold it."""
    if not isinstance(ending, Retry) or ending.failure.dependency in kind.dependencies:
        return
    for dependency in registered([ending.failure.dependency]):
        if dependency._decides_before_start and kind.name not in dependency._warned_kinds:
            dependency._warned_kinds.add(kind.name)
            reason = "List the service in dependencies, or an outage uses up the task's retries."
            fields = {"task": kind.name, "dependency": dependency.name, "reason": reason}
            log.warning("dependency_not_listed", extra=fields)
