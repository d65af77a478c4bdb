"""Handles a form that JavaScript, such as htmx, sends without leaving the page.

The form's idempotency key comes from the view's ``field``, and stays the same while the user edits
the form. So other content under a known key is usually an *edit*, which runs the view.
"""

from typing import Any

from operations.http import idempotency_key
from operations.http.idempotency.form_pages import is_html
from operations.http.idempotency.forms import FormRequest, log
from operations.http.idempotency.plain import PlainRequest
from operations.http.idempotency.responses import Incoming, TakenKey
from operations.http.idempotency.second_click import Click
from operations.models import StoredResponse

_LATE = (
    "A script has sent this form again long after its response, so the view has not run. If users "
    "repeat it on purpose, let the script send a new key for each action."
)


class ScriptsFormRequest(FormRequest):
    """A form that JavaScript sends with a key in the view's ``field``."""

    _renders_in_transaction = True
    _is_navigation = False
    # Send errors as JSON, because JavaScript would take an HTML notice with 202 for a success.
    _response_to = PlainRequest._response_to

    def _take_edit(self, incoming: Incoming, click: Click) -> TakenKey | StoredResponse:
        if not self._may_be_edited(incoming):
            raise idempotency_key.reused()
        return super()._take_edit(incoming, click)

    def _may_be_edited(self, incoming: Incoming) -> bool:
        """Whether other content under this key may count as an edit of the form.

        The key's first response must be stored, and must not be JSON. A JSON response indicates
        an API, where reusing a key with other content is an error.
        """
        first = incoming.identity.rows()
        headers = first.values_list("headers", flat=True).first()
        types = (value for name, value in headers or () if name.lower() == "content-type")
        return headers is not None and not any("json" in each.lower() for each in types)

    def _is_over(self, first: StoredResponse) -> bool:
        """Whether the view runs again, which it also does for an edit back to an earlier value.

        A later row with the same key shows such an edit. A later row whose response has the form
        again (``is_page``) probably had errors, and is ignored. It does count if ``first`` has the
        form too, since a view that saves as the user types may always respond with its form.
        """
        if super()._is_over(first):
            return True
        if first.ended_at is None or (first.status or 500) >= 500:
            return False
        same = {name: getattr(first, name) for name in ("key", "owner", "scope", "path")}
        later = StoredResponse.objects.filter(**same, created_at__gt=first.created_at)
        return (later if first.is_page else later.filter(is_page=False)).exists()

    def _replay(self, first: StoredResponse) -> Any:
        """Return the stored response, and log ``form_repeated_late`` if it is HTML and is late.

        A late retry looks the same as a deliberate second click, which would silently do nothing.
        """
        response = super()._replay(first)
        if response.status_code < 300 and is_html(response) and self._is_late(first):
            log.warning("form_repeated_late", extra={"view": self.view_name, "reason": _LATE})
        return response
