"""Stores the result of a form's first click, and notes when its user stops waiting for it.

1. The view's transaction stores the result. A ``TemplateResponse`` has no body yet, because
   middleware may still change it.
2. The transaction commits, and its ``on_commit`` hooks run.
3. Django renders that response, whose body is stored then, and saves the session.
4. The row gets its end, from which the ten seconds count.

If step 3 has work to do, the row is busy until step 4, and a repeat waits for that. Otherwise it
would find no page, or the first click would save its session over that of the next page.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from django.db import Error, connection

from locks.transactions import is_in_test_case
from operations.idempotency import form_messages, request_end, responses
from operations.idempotency.form_protection import Ending, Unprotected
from operations.idempotency.form_result import Before, FormResult
from operations.idempotency.responses import Encrypted, TakenKey


class Form(NamedTuple):
    """What a submitted form contributes to storing its result."""

    before: Before
    token: str
    encrypt: Callable[[bytes], bytes]
    #: Decides and reports how a response ends the form.
    decide: Callable[[Any], Ending | Unprotected]


class FirstClick:
    def __init__(self, form: Form, taken: TakenKey) -> None:
        self._form, self._taken = form, taken
        self._has_run_hooks = False

    def store(
        self, response: Any, *, is_page: bool, is_brief: bool, plain: tuple[str, bytes | None]
    ) -> FormResult:
        """
        :param is_brief: the key is new again after the ten seconds
        :param plain: the content type and the body that are stored without encryption
        """
        before, taken = self._form.before, self._taken
        result = FormResult.of(before, response, self._form.token)
        is_in_test = is_in_test_case(connection)  # which never commits, and has no second thread
        is_busy = result.body is None or before.session.will_be_saved
        is_busy = is_busy and request_end.is_expected(before.request) and not is_in_test
        self._has_run_hooks = not connection.in_atomic_block or is_in_test
        needs_end = is_brief or result.changes_browser
        has_ended = not is_busy and (self._has_run_hooks or not needs_end)
        encrypted = self._encrypted(response, result)
        taken.store_form(encrypted, *plain, is_page=is_page, is_busy=is_busy, has_ended=has_ended)
        if result.body is None:
            response.add_post_render_callback(self._store_page)
        if is_busy:
            request_end.call(before.request, partial(self._end, response))
            if not self._has_run_hooks:
                connection.on_commit(self._note_hooks)
        elif not has_ended:
            connection.on_commit(taken.store_end, robust=True)
        return result

    def _encrypted(self, response: Any, result: FormResult) -> Encrypted:
        data = self._form.encrypt(result.to_bytes())
        return Encrypted(response.status_code, data, form_messages.without_texts(result.messages))

    def _note_hooks(self) -> None:
        self._has_run_hooks = True

    def _store_page(self, response: Any) -> None:
        """Decide again, because the page may be too large, or middleware may have set a 4xx."""
        form = self._form
        try:
            if form.decide(response) is Ending.STORED:
                result = FormResult.of(form.before, response, form.token)
                self._taken.store_page(self._encrypted(response, result))
            else:
                self._taken.free()
        except Error as error:  # the work has committed, so the user must still get her page
            responses.log_not_stored(str(error))

    def _end(self, response: Any, is_dropped: bool) -> None:
        """If a hook has failed, the user has got no result, and so the form stays a repeat."""
        if is_dropped and self._has_run_hooks and not getattr(response, "is_rendered", True):
            try:
                request_end.render_dropped(self._form.before.request, response)
            except Exception as error:  # noqa: BLE001  (nobody waits for this response)
                responses.log_not_stored(f"Rendering has raised {type(error).__name__}.")
        with suppress(Error):  # the row then looks like that of a killed request
            self._taken.store_end(has_ended=self._has_run_hooks)
