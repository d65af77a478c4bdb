"""The pages that replay or discard one dead letter speak of one call."""

import re

import pytest
from django.utils.html import strip_tags

from operations import Refused
from operations.models import DeadLetter, ReplayRun
from operations.store.controls import kind_controls
from tests.contract import feature
from tests.lab.accepting import operator
from tests.lab.staff import chief
from tests.operations.admin.call_pages import hidden_fields
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import CARE, LETTERS, RUNS, read

pytestmark = pytest.mark.slow

__all__ = ["chief"]

DEAD = "Retries and dead letters"
OF_MANY = re.compile(r"(?i)bulk action|\bthem\b|per second|pace and limits|for example|\d of \d")


@pytest.fixture
def errors():
    """What the next attempts raise."""
    return []


@pytest.fixture
def die(jobs, errors, settings):
    settings.SEKALI_UNDO_TIME = 3_600

    @jobs.declare(atomic=True, for_operation={"max_retries": 0})
    def ship():
        if errors:
            raise errors.pop()

    def die():
        errors.append(ValueError("no address"))
        return jobs.attempt(jobs.call(ship)).letters.get()

    return die


def words(client, address):
    """Return the page's text, without the tabs that lead elsewhere."""
    body = read(client, address).partition("<body")[2]
    tabs = re.search('(?s)<nav aria-label="Sekali">.*?</nav>', body)[0]
    current = "".join(re.findall('aria-current="page">(.*?)<', tabs))
    return " ".join(strip_tags(body.replace(tabs, current)).split())


def says(client, address, text):
    page = words(client, address)
    assert text in page
    assert OF_MANY.findall(page) == []


def submit(client, address):
    """Send the form as a browser would, and return the address of the next page."""
    return client.post(address, hidden_fields(client, address) | {"reason": "mended"}).url


@feature(DEAD)
@pytest.mark.parametrize(
    ("error", "ending"),
    [
        (None, "Its call is done."),
        (Refused("no_stock", "None is left."), "Refused no_stock: None is left."),
        (ValueError("still none"), "Dead again ValueError: still none"),
    ],
    ids=["done", "refused", "dead"],
)
def test_each_page_of_a_replay_speaks_of_one_call(jobs, chief, die, errors, error, ending):
    letter = die()
    preview = f"{LETTERS}decide/?action=replay&group={letter.signature}"
    says(chief, preview, "The call has had no effects")
    says(chief, preview, "ValueError: no address")
    page = submit(chief, preview)
    says(chief, page, "you can still undo it")
    says(chief, page, f"chief decided to replay dead letter {letter.pk}.")
    assert submit(chief, preview) == page
    says(chief, page, "has already started an identical replay")

    run = advance(ReplayRun.objects.get(), 2)
    says(chief, page, "Its call is pending.")
    assert 'value="cancel"' not in read(chief, page)
    errors += [error] if error else []
    jobs.work()
    advance(run)
    says(chief, page, ending)
    assert f"Replay of dead letter {letter.pk}" in read(chief, RUNS)


@feature(DEAD)
def test_a_replay_can_wait_or_be_undone_and_a_discard_reads_alike(jobs, chief, die):
    letter = die()
    preview = f"{LETTERS}decide/?id={letter.pk}&action="
    page = submit(chief, preview + "replay")
    assert 'value="cancel">Undo' in read(chief, page)
    chief.post(page, {"action": "cancel"})
    says(chief, page, "Undone This replay has changed nothing.")
    says(chief, page, f"undid the replay of dead letter {letter.pk}")

    kind_controls.change(letter.kind, operator("bob"), "wait", paused=True)
    says(chief, preview + "replay", "The replay would wait")
    page = submit(chief, preview + "replay")
    advance(ReplayRun.objects.latest("pk"), 2)
    says(chief, page, "The replay goes on by itself")
    chief.post(page, {"action": "cancel"})

    says(chief, preview + "discard", f"Discard dead letter {letter.pk}")
    page = submit(chief, preview + "discard")
    advance(ReplayRun.objects.latest("pk"), 3)
    says(chief, page, "The dead letter was discarded.")


@feature(DEAD)
def test_a_replay_that_is_skipped_says_why(jobs, chief, die):
    letter = die()
    preview = f"{LETTERS}decide/?action=replay&id={letter.pk}"
    assert "Replay it anyway" not in read(chief, preview)
    DeadLetter.objects.update(operation=None)
    says(chief, preview, "The dead letter would be skipped")
    assert "Replay it anyway" in read(chief, preview)
    page = submit(chief, preview)
    advance(ReplayRun.objects.get(), 3)
    says(chief, page, "Skipped")


@feature(DEAD)
def test_two_letters_are_a_bulk_action(jobs, chief, die):
    die(), die()
    preview = f"{LETTERS}decide/?action=replay"
    pages = words(chief, preview) + words(chief, chief.post(preview, CARE).url)
    expected = {"bulk action", "them", "per second", "pace and limits", "for example", "0 of 0"}
    assert {found.lower() for found in OF_MANY.findall(pages)} == expected
