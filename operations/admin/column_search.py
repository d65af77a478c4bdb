"""Searches calls by state, task, error, queue, tenant or worker, if no id or argument matches.

Most of these columns have no index, so each query has a short timeout.
"""

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from django.db.models import Exists, OuterRef, Q, QuerySet

from operations.definitions import pasted_lists
from operations.models import Attempt
from operations.models.operation import NOT_DONE
from operations.operators.bulk_actions.call_filter import CallFilter
from operations.operators.bulk_actions.letter_filter import with_error
from operations.operators.diagnostics.figures.history import find as find_calls
from operations.operators.diagnostics.figures.history import redacted
from operations.operators.search import bounded, copied_text
from operations.store.controls import kind_names
from operations.store.controls.interrupted_calls import (
    DESPITE_LOST_LEASE,
    LOST_LEASE,
    MARKED_STATES,
    MARKS,
    SURVIVED_LOST_LEASE,
    repeated_after_lost_lease,
)
from operations.store.controls.operation_conditions import STATES, UNFINISHED
from operations.store.ending import deferral
from operations.templatetags.sekali_admin import state_label

#: Milliseconds for each statement that searches a column.
COLUMN_TIME = 1_000
#: The maximum number of attempts whose error messages one search compares.
MESSAGES = 1_000
#: The label beside the state of an open call whose cancellation has been requested.
CANCELLING = "cancelling"


class ColumnSearch:
    """The search for one text among the rows that match the list's other filters."""

    def __init__(self, rows: QuerySet[Any], text: str) -> None:
        self.rows, self.text = rows.order_by(), text
        #: Notes for the operator: which column had the text, and what the search has left out.
        self.remarks: list[str] = []

    def matches(self) -> QuerySet[Any]:
        """Search the columns in turn, and return the matches in the first column that has any."""
        columns = list(self._columns())
        too_slow = [column for column, _ in columns]
        while columns:  # the queries share a transaction; after a timeout, begin a new one
            with bounded.suppress_timeout(), bounded.within(COLUMN_TIME):
                while columns:
                    column, find = columns.pop(0)
                    found = find()
                    if found.exists():
                        self.remarks.insert(0, f"These calls were found by their {column}.")
                        return found
                    too_slow.remove(column)
        if too_slow:
            self.remarks.append(
                f"There are too many calls to search by {' or '.join(too_slow)}. "
                "For that, choose a task, a state or a period."
            )
        return self.rows.none()

    def _columns(self) -> Iterator[tuple[str, Callable[[], QuerySet[Any]]]]:
        text, rows = self.text, self.rows
        if condition := _printed_states().get(copied_text.comparable(text).lower()):
            yield "state", partial(rows.filter, condition)
        yield "task", partial(rows.filter, CallFilter((kind_names.resolved(text),)).conditions())
        yield "error", partial(rows.filter, UNFINISHED | NOT_DONE, _has_attempt(Q(error_type=text)))
        yield "queue", partial(rows.filter, CallFilter(queue=text).conditions())
        yield "tenant", partial(rows.filter, scope=text)
        now, earlier = (
            Q((column, text)) | Q((f"{column}__startswith", f"{text}/"))
            for column in ("claimed_by", "worker")
        )
        yield "worker", partial(rows.filter, (STATES["running"] & now) | _has_attempt(earlier))
        yield "error message", self._by_message
        if pasted_lists.uuids_in(text):
            yield "id", lambda: rows.filter(pk__in=[call.pk for call in find_calls(text)])

    def _by_message(self) -> QuerySet[Any]:
        """Return the calls that haven't succeeded and have the text in an error message.

        Messages are compared after redaction, so that a match cannot reveal a hidden value.
        """
        calls = self.rows.filter(UNFINISHED | NOT_DONE)
        attempts = with_error(Attempt.objects.filter(operation__in=calls), self.text)
        ids = sorted(attempts.values_list("pk", flat=True), reverse=True)
        newest = Attempt.objects.filter(pk__in=ids[:MESSAGES]).select_related("operation")
        newest = newest.defer("operation__result", "operation__returned")
        found = {one.operation_id for one in newest.iterator(10) if self._is_error_of(one)}
        if found and len(ids) > MESSAGES:
            self.remarks.append(
                f"Only the newest {MESSAGES:,} attempts with such a message were read. "
                "Search for the type of the error to find all."
            )
        return self.rows.filter(pk__in=found)

    def _is_error_of(self, attempt: Attempt) -> bool:
        """Return whether the attempt's redacted error matches the search text.

        A single word must match a whole word, and a number must be the whole message. A customer's
        number would otherwise find other numbers, such as a status code.
        """
        wanted = copied_text.comparable(self.text)
        message = copied_text.comparable(redacted(attempt.operation, attempt.message))
        lines = f"{attempt.error_type}: {message}".strip(), f"{attempt.error_type} {message}"
        if " " in wanted or (wanted and self.text.endswith(copied_text.CUT)):
            return any(wanted in line for line in lines)
        is_word = any(map(str.isalpha, wanted))
        alone = rf"(?<![\w.@-]){re.escape(wanted)}(?![\w@-]|\.\w)"
        return wanted in (message, *lines) or (is_word and bool(re.search(alone, message)))


def _printed_states() -> dict[str, Q]:
    # A mark is a note such as "done after a lost attempt". Searching for one mark finds the calls
    # with any mark, since an operator must check them all for the same reason.
    is_marked = Q(STATES["done"], _has_attempt(Q(outcome__in=MARKS)))
    # A lost lease interrupts an atomic call instead of raising ``LeaseLost``.
    is_undone = Q(details__undone_by=deferral.LOST_LEASE)
    is_repeated = Q(_has_attempt(repeated_after_lost_lease() | is_undone), state__in=MARKED_STATES)
    return {state_label(state): condition for state, condition in STATES.items()} | {
        **{text: is_marked for mark in MARKS.values() for text in (mark, f"done {mark}")},
        **{f"{state_label(state)} {LOST_LEASE}": is_repeated for state in MARKED_STATES},
        LOST_LEASE: is_repeated,
        DESPITE_LOST_LEASE: _has_attempt(SURVIVED_LOST_LEASE),
        f"done {DESPITE_LOST_LEASE}": _has_attempt(SURVIVED_LOST_LEASE),
        CANCELLING: Q(UNFINISHED, cancel_requested=True),
    }


def _has_attempt(condition: Q) -> Q:
    return Q(Exists(Attempt.objects.filter(condition, operation=OuterRef("pk"))))
