"""What an operator has selected for an action: calls or dead letters, with the same options."""

from dataclasses import dataclass
from typing import Any
from uuid import UUID

from operations.definitions import Payload
from operations.formats.choices import ItemState
from operations.models import DeadLetter
from operations.operators.bulk_actions.call_filter import CallFilter, Where
from operations.operators.bulk_actions.letter_filter import LetterFilter

Filter = CallFilter | LetterFilter


@dataclass(frozen=True)
class Selection:
    """A filter, and the options that narrow or widen it.

    :param letters: the filter, if it selects dead letters. Their calls then match ``calls``
    :param limit: take only this many, the oldest first
    :param counted: the ``seq`` of each call that a preview has counted. No other call is selected
    :param skip_surprises: leave out every unexpected match, also a call made by "run again"
    :param force: also take finished or outdated dead letters, and calls that were revoked or have
        finished steps
    :param payload: the new payload of the one selected dead letter, from ``payload_edit``
    """

    calls: CallFilter
    letters: LetterFilter | None = None
    limit: int | None = None
    counted: list[int] | None = None
    skip_surprises: bool = False
    force: bool = False
    payload: Payload | None = None

    @classmethod
    def of(cls, chosen: Filter, *, limit: int | None = None, **options: Any) -> Selection:
        if isinstance(chosen, CallFilter):
            return cls(chosen, None, limit, **options)
        letters = chosen.first(limit) if limit else chosen
        return cls(letters.calls, letters, letters.at_most, **options)

    @property
    def to_compare(self) -> Where:
        """The conditions on arguments that have yet to be checked.

        There are none for dead letters, whose filter checks them, or for calls that a preview
        counted.
        """
        return self.calls.where if self.letters is None and self.counted is None else ()


@dataclass(slots=True)
class Item:
    """One selected call or dead letter, and what has become of it.

    :param id: the primary key of the call, or of the dead letter
    :param seq: the place of the call in the order of acceptance
    :param kind: empty if the call has been pruned
    :param note: why the item is skipped
    :param surprise: a key of ``unexpected_matches.NOTES``; empty for an ordinary call
    :param is_in_chord: the call is a part of a chord, and has not succeeded
    """

    id: Any
    seq: int = 0
    kind: str = ""
    scope: str = ""
    note: str = ""
    surprise: str = ""
    is_in_chord: bool = False
    state: str = ItemState.WAITING

    #: The primary key of the item's ``ReplayItem``, once a bulk action has stored the item.
    row: int = 0
    #: The call whose end the bulk action waits for, and the revision of that call's payload.
    operation: UUID | None = None
    payload_revision: int = 0
    #: The dead letter, once an action has loaded it.
    letter: DeadLetter | None = None

    def skip(self, why: str) -> None:
        """Mark the item as skipped, unless ``why`` is empty. The first reason stays."""
        if why and self.is_waiting:
            self.state, self.note = ItemState.SKIPPED, why

    @property
    def is_waiting(self) -> bool:
        return self.state == ItemState.WAITING
