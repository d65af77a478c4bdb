"""A form that a browser submits, whose user sees only the response to her last click.

``form_identity`` names the submission, and :class:`FormRequest` tells a repeat from a new action.
``first_click`` stores the result, if ``form_protection`` decides so, and ``form_result``
repeats it.
"""

import time
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from django.http import HttpResponse
from django.views import View

from operations.http.problem import ApiProblem
from operations.idempotency import (
    form_identity,
    form_messages,
    form_pages,
    form_protection,
    responses,
    second_click,
    sent_key,
)
from operations.idempotency.first_click import FirstClick, Form
from operations.idempotency.form_identity import SentForm, Turn, Visitor
from operations.idempotency.form_protection import Ending, Unprotected
from operations.idempotency.form_result import Before, FormResult, cipher_for
from operations.idempotency.identity import Identity
from operations.idempotency.plain import PlainRequest
from operations.idempotency.responses import Incoming, StillRunning, TakenKey
from operations.models import StoredResponse
from operations.models.stored_response import RECEIVED_PAGE

if TYPE_CHECKING:
    from operations.idempotency.encryption import Cipher

#: After its response, the same form from the same page is a repeat for this long.
REPLAY_FOR = timedelta(seconds=10)
#: A project may have this template, for the page of a click that has not run the view.
TEMPLATE = "operations/form_not_run.html"

#: A proxy hides how long an upload has taken. So a form with a file gets this time instead, and a
#: second for each ``_SLOW_UPLOAD`` bytes.
_REPLAY_UPLOAD_FOR, _SLOW_UPLOAD = timedelta(minutes=1), 20_000
#: For so long, a user who has seen no result may come back for it.
_UNANSWERED_FOR = timedelta(hours=1)


class FormRequest(PlainRequest):
    """A form with which the browser leaves its page."""

    _renders_in_transaction = False
    _is_navigation = True

    _before: Before
    _turn: Turn
    _sent: SentForm
    _cipher: "Cipher"
    _arrived: float
    #: The name of the cookie that marks this submission as unanswered.
    _cookie = ""
    #: What it has stored, or has found in its row. A row of 0.11.0 has only a plain response.
    _result: FormResult | None = None
    #: Its first click has committed, but has neither stored its page nor ended.
    _awaits_page = False
    _ending: Ending | Unprotected | None = None

    def respond(self, dispatch: Callable[[], Any]) -> Any:
        """A user who has got no result may reload minutes later, which must still be a repeat."""
        self._before = Before(self._request)
        view = type(self._view) if isinstance(self._view, View) else self._view
        # A script's key has one place for all views, since a further row would count as an edit.
        self._turn = Turn(self._request, view if self._is_navigation else "any view")
        response = super().respond(partial(self._despite_missing_page, dispatch))
        if self.has_found_key:
            self._turn.end(may_run_again=self._may_run_again(response))
        if self._problem:
            self._before.session.restore()
        if self._is_navigation and (isinstance(self._problem, StillRunning) or self._awaits_page):
            response.set_cookie(self._cookie, "1", _UNANSWERED_FOR, httponly=True, samesite="Lax")
        elif self._is_unanswered:
            response.delete_cookie(self._cookie, samesite="Lax")
        return response

    def _may_run_again(self, response: Any) -> bool:
        """Whether this view runs if the same request calls it again, as for each item of a cart."""
        changes_browser = self._result is not None and self._result.changes_browser
        return self._is_navigation and (changes_browser or not 300 <= response.status_code < 400)

    def _despite_missing_page(self, dispatch: Callable[[], Any]) -> Any:
        """A class's ``dispatch()`` may expect its handler's page, as for ``context_data``."""
        try:
            return dispatch()
        except (AttributeError, KeyError, TypeError):
            if self._problem:
                return self._response_to(self._problem)
            if self._first:
                return self._instead_of_repeat()
            raise

    @property
    def _is_unanswered(self) -> bool:
        return bool(self._cookie and self._request.COOKIES.get(self._cookie))

    def _is_guest(self) -> bool:
        user = self._user()
        return not getattr(user, "is_authenticated", user is not None)

    @property
    def _starts_with_key_alone(self) -> bool:
        """Whether the first submission of a key has an id without its content, as in a header.

        That includes the browser of an Android app, whose rows 0.11.0 has stored in that way.
        """
        is_from_app = "HTTP_X_REQUESTED_WITH" in self._request.META
        return bool(self._sent.key) and (is_from_app or not self._is_navigation)

    def _identify(self) -> Identity | None:
        is_guest = self._is_guest()  # loading her may end her session, which the view has not done
        self._before.session.reach_handler()
        key = sent_key.of(self._handlers_request, self._options, self._content) or ""
        token = form_identity.token_of(self._request, self._content) or ""
        if not (key or (token and self._is_navigation)):
            return None
        self._cipher = cipher_for(key or token, self._fingerprint)  # before the view does any work
        secret = self._before.csrf_secret
        visitor = Visitor.guest(secret, key, token) if is_guest else Visitor()
        earlier = self._turn.earlier_views
        self._sent = SentForm(key, token, self._fingerprint, visitor, earlier, self._identity_of)
        if self._starts_with_key_alone:
            return self._sent.identity_of_key()
        return self._sent.identity()

    def _take(self, incoming: Incoming) -> TakenKey | StoredResponse:
        self._arrived = time.monotonic()
        if self._is_navigation:
            self._cookie = f"sekali_form_{incoming.identity.id.hex[:12]}"
        incoming = replace(
            incoming,
            is_form=self._is_navigation,
            is_over=self._is_over,
            waits=not self._turn.is_repeat,
        )
        try:
            return self._take_after_first(incoming)
        except ApiProblem as problem:
            is_edited = problem.default_code == "idempotency_key_reused"
            if not (is_edited and self._starts_with_key_alone and self._may_be_edited(incoming)):
                raise
            self._transaction.roll_back_handler()
            return self._take_after_first(replace(incoming, identity=self._sent.identity()))

    def _decrypt(self, first: StoredResponse, _key: str) -> None:
        self._result = FormResult.stored_in(first, self._cipher)
        if self._result is None or self._result.body is None:
            self._awaits_page = first.ended_at is None
            raise StillRunning() if responses.is_busy(first) else responses.not_stored(first)

    def _may_be_edited(self, incoming: Incoming) -> bool:  # noqa: ARG002
        return True

    def _take_after_first(self, incoming: Incoming) -> TakenKey | StoredResponse:
        """Wait for the first click. If that takes too long, take its result as it is by then."""
        while True:
            try:
                return super()._take(incoming)
            except StillRunning:
                self._transaction.roll_back_handler()
                if not incoming.waits:
                    raise
                has_ended = second_click.wait_for_first(incoming.identity, self._arrived)
                incoming = replace(incoming, waits=has_ended)

    def _is_over(self, first: StoredResponse) -> bool:
        """Whether the same form is a new action now."""
        if first.ended_at is None or self._is_unanswered:
            return False
        if not first.is_page:  # a redirect keeps the lasting key of a field
            return not self._sent.key and first.body is not None and self._is_late(first)
        if self._is_late(first):
            return True
        # A bound form hands its key back. Another token shows that the user has seen that page.
        result = FormResult.stored_in(first, self._cipher) if self._sent.key else None
        return result is not None and result.token != self._sent.token

    def _is_late(self, first: Any) -> bool:
        """Whether this has arrived after the ten seconds. Its own wait doesn't use them up.

        A first click that was killed has no end, so they count from the last repeat.
        """
        arrived = first.read_at - timedelta(seconds=time.monotonic() - self._arrived)
        answered = first.ended_at or first.repeated_at
        if answered is None:
            return bool(arrived > first.created_at + _UNANSWERED_FOR)
        if not self._content.has_file:
            return bool(arrived > answered + REPLAY_FOR)
        upload = timedelta(
            seconds=int(self._request.META.get("CONTENT_LENGTH") or 0) / _SLOW_UPLOAD
        )
        return bool(arrived > answered + _REPLAY_UPLOAD_FOR + upload)

    def _decide(self, response: Any) -> Ending | Unprotected:
        ending = form_protection.decide(
            self._view,
            self._request,
            response,
            has_key=self._sent.visitor.is_known,
            has_new_session_key=self._before.session.has_new_key,
        )
        form_protection.report(self._view, self._request, ending)
        return ending

    def _is_to_repeat(self, response: Any) -> bool:
        self._ending = self._decide(response)
        return self._ending in (Ending.STORED, Ending.ONLY_STATUS)

    def _store_response(self, taken: TakenKey, response: Any) -> None:
        if self._ending is Ending.ONLY_STATUS:
            taken.store(response)
            return
        is_page = self._is_page(response)
        form = Form(self._before, self._sent.token, self._cipher.encrypt, self._decide)
        is_brief, plain = is_page or not self._sent.key, self._unencrypted(response)
        click = FirstClick(form, taken)
        self._result = click.store(response, is_page=is_page, is_brief=is_brief, plain=plain)

    def _is_page(self, response: Any) -> bool:
        """A page may say "try again", so it is repeated for only ten seconds."""
        return bool(response.status_code < 300)

    def _unencrypted(self, response: Any) -> tuple[str, bytes | None]:  # noqa: ARG002
        return "text/html; charset=utf-8", RECEIVED_PAGE

    def _replay(self, first: StoredResponse) -> Any:
        if self._result is None:
            self._before.session.restore()
            form_messages.add_again(self._request, first.messages or [])
            return super()._replay(first)
        is_late = self._is_late(first)
        has_messages = self._is_navigation or not is_late  # a script stays on its page
        return self._result.replay(
            self._before, first.status or 200, is_late=is_late, has_messages=has_messages
        )

    def _response_to(self, problem: ApiProblem) -> HttpResponse:
        return form_pages.page_for(problem, self._request, TEMPLATE)
