"""Numbers the ``@idempotent`` views that handle one form, so that each gets a row of its own.

A wrapper may roll a view back and call it again. That retry keeps the view's number, because the
duplicate request may need no retry, and must still find the row.
"""

from django.db import connection
from django.http import HttpRequest

from locks import transaction_end
from locks.transactions import is_in_own_block

_CALLS = "sekali_view_calls"


class ViewCall:
    """One call of a decorated view.

    :param target: the view and its arguments, which are equal in a retry
    """

    def __init__(self, request: HttpRequest, target: object) -> None:
        self._request, self._target = request, target
        self._has_row = False

    @property
    def earlier(self) -> dict[int, ViewCall]:
        """The request's calls that have responded, by their numbers."""
        return dict(vars(self._request).get(_CALLS, {}))

    @property
    def number(self) -> int:
        for number, call in self.earlier.items():
            if not call._has_row and call._target == self._target:
                return number
        return len(self.earlier)

    def count(self, *, has_row: bool) -> None:
        """Note that the view has responded, so that the next view gets another number."""
        # Make a new dictionary, since a copy of the request may share the old one.
        vars(self._request)[_CALLS] = self.earlier | {self.number: self}
        self._has_row = has_row
        if has_row and is_in_own_block(connection):
            transaction_end.on_end(connection, self._note_end, with_savepoint=True)

    def _note_end(self, has_committed: bool) -> None:
        self._has_row = has_committed
