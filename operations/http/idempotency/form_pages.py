"""Renders the notices for a form that has not run its view, and inspects a view's HTML."""

from contextlib import suppress
from html import unescape
from html.parser import HTMLParser
from typing import Any

from django.http import HttpRequest, HttpResponse
from django.template import TemplateDoesNotExist, loader

from operations.http import problem as problems
from operations.http.idempotency.responses import StillRunning
from operations.http.problem import ApiProblem

#: The title and the text of each notice, by the code of its :class:`ApiProblem`.
_TEXTS = {
    "request_in_progress": (
        "Your form is still being processed",
        (
            "Wait a moment, and then reload this page. If your form has gone through, the reload "
            "only shows its result. If it has failed, the reload sends it again."
        ),
    ),
    "idempotency_key_reused": (
        "Your form has already been sent",
        "Only your first click counts. Check whether it has gone through before you try again.",
    ),
    "response_not_stored": (
        "The result of your form cannot be shown",
        "Check whether it has gone through. If not, load the form anew: it may have had errors.",
    ),
    "outcome_unknown": (
        "Your form may have been processed",
        "An error has interrupted it. Check whether it has gone through before you send it again.",
    ),
}


def page_for(problem: ApiProblem, request: HttpRequest, template: str) -> HttpResponse:
    """Return an HTML notice that explains the problem to the user.

    :param template: replaces the built-in HTML if the project has a template of this name
    """
    code = problem.default_code
    title, text = _TEXTS.get(code) or (problem.problem["title"], problem.problem["detail"])
    try:
        page = loader.render_to_string(
            template, {"code": code, "title": title, "text": text}, request
        )
    except TemplateDoesNotExist:
        page = problems.page(title, text)
    # Use 202 while the first click runs and may succeed. A proxy might replace a 409 by its own
    # error page.
    status = 202 if isinstance(problem, StillRunning) else problem.status_code
    return HttpResponse(page, status=status, headers={"Cache-Control": "no-store"})


def is_html(response: Any) -> bool:
    return "html" in response.get("Content-Type", "").lower()


def has_input(response: Any, name: str | None, value: str) -> bool:
    """Whether the response is rendered HTML that has an ``<input>`` with this name and value."""
    tags: list[tuple[str, set[Any]]] = []
    if is_html(response) and getattr(response, "is_rendered", True):
        parser: Any = HTMLParser()
        parser.handle_starttag = lambda tag, attributes: tags.append((tag, set(attributes)))
        page = response.content.decode(errors="replace")
        with suppress(AssertionError):  # the parser raises that for markup such as "<![x]>"
            parser.feed(page if value in unescape(page) else "")  # parse only if the value occurs
    return any(tag == "input" and {("name", name), ("value", value)} <= has for tag, has in tags)
