"""The filter of dead letters, which the admin, the API and the commands share."""

import pytest

from operations.models import DeadLetter
from operations.operators.bulk_actions.letter_filter import InvalidFilter, LetterFilter, parse
from operations.operators.dead_letters import review
from tests.lab.accepting import operator
from tests.operations.operators.dead_letters.dead import dead_letter, failure

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def matching(**values: str) -> list[int]:
    return sorted(parse(values).letters().values_list("pk", flat=True))


def test_each_value_narrows_the_letters() -> None:
    """Without any value the open ones match."""
    first = dead_letter(how=failure("a" * 64, "no answer in 5 s"))
    second = dead_letter("scripted.fifo", failure("b" * 64, "100% wrong"))
    settled = dead_letter()
    review.discard(settled, by=operator(), reason="no")
    assert matching() == [first.pk, second.pk]
    assert matching(state="any") == [first.pk, second.pk, settled.pk]
    assert matching(state="discarded") == [settled.pk]
    assert matching(kind="scripted.fifo") == matching(group="b" * 64) == [second.pk]
    assert matching(text="NO ANSWER") == matching(id=f" {first.pk}, {settled.pk}") == [first.pk]
    assert matching(text="100%") == [second.pk]
    assert matching(owner="tester", category="bug") == [first.pk, second.pk]
    assert matching(owner="nobody") == matching(category="data") == matching(dependency="x") == []
    assert matching(since="2000-01-01T00:00", until="2001-01-01") == []
    assert matching(since="2000-01-01") == [first.pk, second.pk]


def test_a_filter_survives_its_way_through_an_address() -> None:
    """Only what is set stands in the address."""
    assert LetterFilter().as_query() == {}
    given = {
        "id": "3,1,3",
        "state": "any",
        "since": "2026-01-31T08:00",
        "text": "<b>&\u202e",
        "kind": "k",
    }
    letters = parse(given)
    assert letters.as_query() == {
        "id": "1,3",
        "state": "any",
        "since": "2026-01-31T08:00:00+00:00",
        "text": "<b>&\u202e",
        "kind": "k",
    }
    assert parse(letters.as_query()) == letters


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("knid", "x"),
        ("kind", " "),
        ("state", "dead"),
        ("category", "x"),
        ("since", "yesterday"),
        ("since", "0001-01-01T00:00:00+12:00"),
        ("id", "1;2"),
        ("id", "9" * 30),
        ("id", "9" * 5_000),
        ("id", ",".join(map(str, range(1001)))),
        ("text", "a\x00b"),
        ("kind", "k" * 101),
    ],
)
def test_a_value_that_is_not_valid_is_named(name: str, value: str) -> None:
    """It never reaches the database."""
    with pytest.raises(InvalidFilter) as refusal:
        parse({name: value})
    assert list(refusal.value.errors) == [name]
    assert DeadLetter.objects.count() == 0


def test_a_time_may_have_any_offset_from_utc() -> None:
    """Also one that PostgreSQL does not know."""
    letter = dead_letter()
    assert matching(since="0656-04-06T18:09+17:08") == [letter.pk]
