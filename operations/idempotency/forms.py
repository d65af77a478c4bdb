"""A form that a browser submits, whose user sees only the response to her last click.

A browser sends no header with a key. But Django masks the CSRF token anew for each page, so the
token, the URL and the content name one submission, and no template has to change.
"""

import hashlib
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.middleware.csrf import CSRF_TOKEN_LENGTH
from django.template import TemplateDoesNotExist, loader
from django.utils.html import format_html

from locks.transactions import is_in_test_case
from operations.http.problem import ApiProblem
from operations.idempotency import form_messages, second_click, sent_key
from operations.idempotency.content import CSRF_FIELD, BodyTooLarge, Content, is_form
from operations.idempotency.identity import Identity
from operations.idempotency.plain import PlainRequest
from operations.idempotency.responses import Incoming, StillRunning, TakenKey
from operations.kinds import seals
from operations.models import StoredResponse
from operations.observability import logs

# A project's ``LOGGING`` may name this logger, or ``operations.api``.
log = logs.get_logger("operations.api.keyed.forms")

#: After its response, the same form from the same page is a repeat for this long.
REPLAY_FOR = timedelta(seconds=10)
#: A project may have this template, for the page of a click that has not run the view.
TEMPLATE = "operations/form_not_run.html"

#: Seconds for which a cookie marks a form whose user has seen only that page, and no result.
_UNANSWERED_FOR = 3600
_REDIRECTS = (301, 302, 303)
_PAGE = (
    '<!DOCTYPE html><html lang="en"><meta name="viewport" content="width=device-width">'
    "<title>{0}</title><h1>{0}</h1><p>{1}</p></html>"
)
#: The title and the text of that page, by the code of the problem.
_TEXTS = {
    "request_in_progress": (
        "Your form is still being processed",
        "Wait a moment, and check whether it has gone through before you send it again.",
    ),
    "outcome_unknown": (
        "Your form may have been processed",
        "An error has interrupted it. Check whether it has gone through before you send it again.",
    ),
}
#: The views that this process has reported as not protected.
_reported: set[str] = set()


def is_submitted(request: HttpRequest) -> bool:
    """Whether a browser is leaving its page. A script may send one token many times on purpose."""
    meta = request.META
    # On plain HTTP a browser sends no Sec-Fetch headers, and only a navigation asks for HTTPS.
    without_fetch_mode = "navigate" if "HTTP_UPGRADE_INSECURE_REQUESTS" in meta else ""
    is_navigation = meta.get("HTTP_SEC_FETCH_MODE", without_fetch_mode) == "navigate"
    return is_navigation and is_form(request) and not is_from_script(request)


def is_from_script(request: HttpRequest) -> bool:
    return "HTTP_HX_REQUEST" in request.META or "HTTP_X_REQUESTED_WITH" in request.META


def token_of(request: HttpRequest, content: Content) -> str | None:
    """Return the page's own CSRF token. One that is copied from the cookie is on every page."""
    try:
        *_, token = None, *content.values_of(CSRF_FIELD, request)
    except BodyTooLarge:  # Django refuses it
        return None
    cookie = request.COOKIES.get(settings.CSRF_COOKIE_NAME)
    return token if token and len(token) == CSRF_TOKEN_LENGTH and token != cookie else None


class FormRequest(PlainRequest):
    #: None if the key lasts as long as its row, as that of the view's ``field`` does.
    _replay_for: timedelta | None = None
    #: The name of the cookie that marks this submission as unanswered.
    _cookie = ""

    def respond(self, dispatch: Callable[[], Any]) -> Any:
        """A user who is told to wait may reload minutes later, which must still be a repeat."""
        response = super().respond(dispatch)
        if isinstance(self._problem, StillRunning):
            response.set_cookie(self._cookie, "1", _UNANSWERED_FOR, httponly=True, samesite="Lax")
        elif self._request.COOKIES.get(self._cookie):
            response.delete_cookie(self._cookie, samesite="Lax")
        return response

    def _identify(self) -> Identity | None:
        """The content belongs to the key, because a form that was edited is a new action."""
        if key := sent_key.of(self._handlers_request, self._options, self._content):
            return self._identity_of_field(key)
        if token := token_of(self._request, self._content):
            self._replay_for = REPLAY_FOR
            key = f"form-{hashlib.sha256(token.encode()).hexdigest()[:32]}"
            # The token is not stored, so nobody can recompute a password from the id.
            return self._identity_of(key, ["form", token, self._fingerprint])
        return None

    def _identity_of_field(self, key: str) -> Identity:
        """This key is stored, so a secret must hide the content. That may be an earlier secret."""
        current, *earlier = (
            self._identity_of(key, ["form", seals.keyed_hash(self._fingerprint, secret)])
            for secret in seals.known_secrets()
        )
        stored = StoredResponse.objects.filter(pk__in=[each.id for each in earlier])
        known = set(stored.values_list("pk", flat=True)) if earlier else ()
        return next((each for each in earlier if each.id in known), current)

    def _take(self, incoming: Incoming) -> TakenKey | StoredResponse:
        """Wait for the first click. The time of that wait doesn't use up :data:`REPLAY_FOR`."""
        arrived = time.monotonic()
        self._cookie = f"sekali_form_{incoming.identity.id.hex[:12]}"
        if self._request.COOKIES.get(self._cookie):
            self._replay_for = None
        while True:
            waited = timedelta(seconds=time.monotonic() - arrived)
            replay_for = self._replay_for and self._replay_for + waited
            try:
                found = super()._take(replace(incoming, is_form=True, replay_for=replay_for))
            except StillRunning:
                self._transaction.roll_back_handler()
                if not second_click.wait_for_first(incoming.identity, arrived):
                    raise
                continue
            if isinstance(found, TakenKey):
                self._watch_view(found)
            return found

    def _watch_view(self, taken: TakenKey) -> None:
        """Collect the view's messages, and let the session show whether the view changes it."""
        self._until_response.enter_context(form_messages.collected(self._request, taken.messages))
        session: Any = getattr(self._request, "session", None)
        if getattr(session, "modified", False):
            session.modified = False
            self._until_response.callback(setattr, session, "modified", True)

    def _is_to_repeat(self, response: Any) -> bool:
        """A form with errors has status 200, and a repeat would lack a new session or cookie."""
        if response.status_code not in _REDIRECTS:
            return False
        changes_session = getattr(getattr(self._request, "session", None), "modified", False)
        if changes_session or response.cookies.keys() - {settings.CSRF_COOKIE_NAME}:
            self._report_unprotected()
            return False
        return True

    def _store_response(self, taken: TakenKey, response: Any) -> None:
        """Begin :data:`REPLAY_FOR` after the commit and its hooks, for which the user still waits.

        If a hook fails or the process dies, the user gets no redirect, and the form stays a repeat.
        """
        db = self._transaction.db
        has_ended = not db.in_atomic_block or is_in_test_case(db)  # a test case never commits
        taken.store(response, has_ended=has_ended)
        if not has_ended:
            db.on_commit(taken.store_end, robust=True)

    def _report_unprotected(self) -> None:
        if self.view_name not in _reported:
            _reported.add(self.view_name)
            reason = "It sets a cookie or changes the session, so a second click runs it again."
            log.warning("form_not_protected", extra={"view": self.view_name, "reason": reason})

    def _replay(self, first: StoredResponse) -> Any:
        form_messages.add_again(self._request, first.messages or ())
        return super()._replay(first)

    def _response_to(self, problem: ApiProblem) -> HttpResponse:
        code = problem.default_code
        title, text = _TEXTS.get(code) or (problem.problem["title"], problem.problem["detail"])
        context = {"code": code, "title": title, "text": text}
        try:
            page = loader.render_to_string(TEMPLATE, context, self._request)
        except TemplateDoesNotExist:
            page = format_html(_PAGE, title, text)
        # The first click may well succeed, so a proxy must not replace this by its error page.
        status = 202 if isinstance(problem, StillRunning) else problem.status_code
        return HttpResponse(page, status=status, headers={"Cache-Control": "no-store"})
