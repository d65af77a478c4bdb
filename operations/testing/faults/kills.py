"""The process is killed just after a commit or another change.

A kill just before a change leaves the same as one just after the previous change.
"""

from collections.abc import Iterator

from operations.testing.faults import recovery
from operations.testing.faults.comparison import Comparison
from operations.testing.faults.fault import Fault, Harm
from operations.testing.faults.hooks import Site
from operations.testing.faults.records import Attempt
from operations.testing.faults.run import Killed, Run


def plan(episode: int, index: int, attempt: Attempt) -> Iterator[Fault]:
    for event in attempt.events:
        if not attempt.kind:
            if event.callbacks:
                yield KilledView(episode, index, attempt, event)
        elif event.type == "commit":
            # Sekali itself makes sure that an atomic call commits once.
            if event.callbacks or not attempt.kind.atomic:
                yield Kill(episode, index, attempt, event)
        elif event.type == "cache" or (event.is_effect and not event.has_failed):
            yield Kill(episode, index, attempt, event)


class Kill(Fault):
    @property
    def site(self) -> Site:
        return self.event.callbacks[0] if self.event.callbacks else super().site

    @property
    def text(self) -> str:
        if self.event.callbacks:
            return "the process is killed between the commit and this on_commit callback"
        names = {"commit": "this commit", "cache": "this write to the cache"}
        return f"the worker is killed just after {names.get(self.event.type, self.event.label)}"

    def strike(self, run: Run) -> None:
        assert run.victim is not None
        run.victim.is_killed = True
        raise Killed

    def judge(self, run: Run, compared: Comparison) -> Harm | None:
        return recovery.judge(self, run, compared)


class KilledView(Kill):
    """Nobody runs a view again, so whatever its callbacks would have done is lost."""

    def id_of(self, harm: Harm) -> str:
        return f"{self.site.function or self.attempt.name}:lost:{harm.subject}"

    def judge(self, run: Run, compared: Comparison) -> Harm | None:  # noqa: ARG002
        in_callbacks = {event.subject for event in self.event.in_callbacks if event.is_change}
        for subject, text in (
            *compared.lost_calls(),
            *compared.lost_effects(),
            *compared.lost_rows(),
        ):
            if subject in in_callbacks:
                return Harm("lost", subject, f"the rows stay, but {text}", recovery.TOGETHER)
        return None
