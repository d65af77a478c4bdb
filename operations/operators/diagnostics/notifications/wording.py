"""The words of a notification, and its link."""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from urllib.parse import urljoin

from django.conf import settings
from django.urls import reverse
from django.utils.text import Truncator

from operations.observability.durations import duration
from operations.operators.diagnostics.doctor import Finding
from operations.operators.diagnostics.receivers import Message, Receiver
from operations.store.database import Row
from sekali.conf import conf
from sekali.one_line import one_line

#: If more problems than this begin or end together, they share one message, which lists this many.
SEPARATE = 5
_LOCAL = ("localhost", ".localhost", "127.0.0.1", "[::1]")


def messages(notices: Sequence[Row], receiver: Receiver) -> Iterator[tuple[Message, list[Row]]]:
    """Yield each message for the receiver, with the notices that the message covers."""
    sender = one_line(f"Sekali {conf.SEKALI_DEPLOYMENT}".strip())
    for has_ended in (False, True):
        rows = [row for row in notices if row["told"] == has_ended]
        # Never combine problems for a service with alerts, which must close each alert separately.
        are_joined = len(rows) > SEPARATE and not receiver.keeps_alerts
        for together in [rows] if are_joined else [[row] for row in rows]:
            first = together[0]
            first_sentence = first["problem"].partition(". ")[0].removesuffix(".")
            topic = f"{len(together):,} problems" if are_joined else first_sentence
            title = Truncator(f"{sender}: {'Resolved: ' if has_ended else ''}{topic}").chars(150)
            parts = [_paragraph(row, receiver.plain) for row in together[:SEPARATE]]
            if are_joined:
                parts.append(f"And {len(together) - SEPARATE:,} more.")
            title, body = receiver.plain(title), "\n\n".join(parts)
            yield Message(title, body, has_ended, _key(first)), together


def _key(notice: Row) -> str:
    identity = "\n".join(notice[name] for name in ("deployment", "source", "subject"))
    return "sekali-" + hashlib.sha256(identity.encode()).hexdigest()[:32]


def _paragraph(notice: Row, plain: Callable[[str], str]) -> str:
    lines = [notice["problem"], notice["action"]]
    if notice["told"]:
        lasted = duration((notice["ended_at"] - notice["began_at"]).total_seconds())
        lines = [f"This problem has ended, {lasted} after it was noticed:", notice["problem"]]
    return "\n".join([*map(plain, lines), notice["link"]]).strip()


def texts_of(finding: Finding) -> dict[str, str]:
    """Return the problem, action and link to store in a finding's notice.

    In a project without the admin, the action also names a command that lists the calls.
    """
    action, link = one_line(finding.action), link_to(finding.page)
    if finding.calls and link:
        link = f"Calls: {link_to([finding.calls.model])}?{finding.calls.query}\n{link}"
    elif finding.calls:
        action += f"\nCalls: {one_line(finding.calls.command)}"
    problem = one_line(finding.problem_in_notice or finding.problem)
    return {"problem": problem, "action": action, "link": link}


def link_to(page: Sequence[str]) -> str:
    """Return the absolute URL of an admin page, or "" if the project has no admin."""
    model, *key = page
    admin = _admin_url()
    return admin and f"{admin}operations/{model}/" + "".join(f"{each}/change/" for each in key)


def _admin_url() -> str:
    if conf.SEKALI_ADMIN_URL:
        return conf.SEKALI_ADMIN_URL.rstrip("/") + "/"
    hosts = [host.lstrip(".") for host in settings.ALLOWED_HOSTS if host not in _LOCAL]
    origins = [*settings.CSRF_TRUSTED_ORIGINS, *(f"https://{host}" for host in hosts)]
    origin = next((each for each in origins if "*" not in each), "http://localhost:8000")
    # A worker may have no URLconf, or be unable to import it. Then notify without a link.
    with suppress(Exception):
        return urljoin(origin, reverse("admin:index"))
    return ""
