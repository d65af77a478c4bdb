"""What each sort of fault provides, and the harm that it can find."""

from dataclasses import dataclass
from types import FrameType
from typing import Any, ClassVar, Literal

from operations.testing.faults.comparison import Comparison
from operations.testing.faults.hooks import Site
from operations.testing.faults.records import Attempt, Event
from operations.testing.faults.run import Run


@dataclass(frozen=True)
class Harm:
    #: One word for the sort of harm. With ``subject``, it identifies a finding.
    sort: Literal["lost", "rows", "race", "repeated", "crash"]
    subject: str
    text: str
    fix: str


@dataclass(eq=False)
class Fault:
    """One fault at one event of a run without faults. This base class causes none."""

    episode: int
    #: The attempt's position in its episode.
    index: int
    attempt: Attempt
    event: Event
    #: Whether to leave this fault out once another of its sort has harmed the attempt.
    is_fallback: bool = False
    #: Whether the result includes the next episode, in which a view's calls may run.
    includes_next: ClassVar[bool] = False

    @property
    def text(self) -> str:
        """What happens, as the words after "If"."""
        raise NotImplementedError

    @property
    def site(self) -> Site:
        return self.attempt.site_of(self.event)

    def id_of(self, harm: Harm) -> str:
        """Name the harm's cause. Faults with the same id are one finding."""
        return f"{self.attempt.name}:{harm.sort}:{harm.subject}"

    @property
    def is_note(self) -> bool:
        return False

    def reference(self) -> Fault | None:
        """Return what happens in the run that shows the right result, by default nothing."""
        return None

    def strike(self, run: Run) -> None:
        """Act just after the event."""

    def intercept(self, run: Run, event: Event, send: Any, frames: list[FrameType]) -> Any:  # noqa: ARG002
        """Answer an outside call of the struck call, at the event or later."""
        return send()

    def after_attempt(self, run: Run) -> None:
        """Act when the struck attempt has ended."""

    def judge(self, run: Run, compared: Comparison) -> Harm | None:
        raise NotImplementedError
