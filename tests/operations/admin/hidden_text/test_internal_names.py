"""No page shows a name that only Sekali's code or tables use."""

import re

import pytest
from django.utils.html import strip_tags

from operations.formats.choices import RunAction
from operations.models import DeadLetter
from operations.operators.bulk_actions.letter_filter import LetterFilter
from tests.operations.admin.hidden_text.crawler import crawl
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.runs import start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks", "_planted")]

INTERNAL = re.compile(
    r"celery:\w|[0-9a-f]{64}|\b(?:run|kind|letter|group|operation)\.[a-z_]+|[Pp]ayload|NoneType"
    r"|\b[Kk]inds?\b|\bgroup:"
)


def test_no_page_shows_an_internal_name(chief):
    """Stored data, such as a traceback, is shown as it is."""
    cause = LetterFilter(group=DeadLetter.objects.filter(state="open").first().signature)
    advance(start(cause, RunAction.REPLAY))
    found = {}
    for address, page in crawl(chief):
        if address.startswith("/admin/") and "/runbook/" not in address:
            text = strip_tags(re.sub(r"(?s)<(pre|textarea).*?</\1>", "", page).replace("<", " <"))
            text = " ".join(text.split())
            found |= {
                text[max(0, one.start() - 40) : one.end() + 20]: address
                for one in INTERNAL.finditer(text)
            }
    assert not found, "\n".join(f"{address}: {text}" for text, address in found.items())
