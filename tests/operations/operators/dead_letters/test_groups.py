"""Groups of dead letters with one signature."""

import pytest

from operations.models import AuditEntry, DeadLetter, LetterGroup, LetterGroupChange
from operations.operators.dead_letters import groups, review
from tests.lab.accepting import accept, operator, owner
from tests.operations.operators.dead_letters.dead import dead_letter, failure, many_dead_letters

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

FIRST, SECOND = "a" * 64, "b" * 64


def counters(signature: str) -> tuple[int, int]:
    groups.count_changes()
    group = LetterGroup.objects.get(pk=signature)
    return group.open, group.total


@pytest.mark.quick
def test_counters_follow_every_arrival_and_decision() -> None:
    """Whichever statement changes the letters. The rows of the letters are never counted."""
    letters = [dead_letter(how=failure(FIRST)) for _ in range(3)]
    other = dead_letter("scripted.fifo", failure(SECOND, "another"))
    assert (counters(FIRST), counters(SECOND)) == ((3, 3), (1, 1))
    assert review.replay(letters[0], by=operator())
    assert review.discard(letters[1], by=operator(), reason="no")
    assert review.discard(other, by=operator(), reason="no")
    assert (counters(FIRST), counters(SECOND)) == ((1, 3), (0, 1))
    DeadLetter.objects.all().delete()
    assert counters(FIRST) == (0, 3)
    assert not LetterGroupChange.objects.exists()


@pytest.mark.quick
def test_a_group_shows_its_newest_message_its_kinds_and_its_trend() -> None:
    """The last hour of the trend is the present one."""
    dead_letter(how=failure(FIRST, "boom 1"))
    dead_letter("scripted.fifo", failure(FIRST, "boom 2"))
    groups.count_changes()
    dead_letter(how=failure(FIRST, "boom 3"))
    groups.count_changes()
    group = LetterGroup.objects.get()
    assert (group.message, group.kinds) == ("boom 3", ["scripted.fifo", "scripted.local"])
    assert group.first_seen < group.last_seen
    (trend,) = groups.trends([FIRST]).values()
    assert (len(trend), sum(trend)) == (24, 3)
    assert trend[-1] or trend[-2]  # the hour may have just begun


def test_a_repaired_kind_has_no_letters_although_its_group_still_has_some() -> None:
    repaired = dead_letter(how=failure(FIRST))
    other = dead_letter("scripted.fifo", failure(FIRST))
    groups.count_changes()
    assert groups.kinds_with_letters()[0] == {repaired.kind, other.kind}
    assert review.replay(repaired, by=operator())
    groups.count_changes()
    assert groups.kinds_with_letters() == ({other.kind}, {other.kind})


def test_a_group_tells_how_many_operations_it_blocks() -> None:
    """Each operation counts once, however many dead ones are before it."""
    for _ in range(2):
        dead_letter("scripted.local", failure(FIRST), on="r")
    for on in ("r", "r", "other"):
        accept("scripted.strict", publish=False, on=on)
    blocked = {(FIRST, None): 2, (FIRST, "another.kind"): 0, (SECOND, None): 0}
    assert groups.blocked_operations(blocked) == blocked


def test_the_care_for_a_group_is_logged() -> None:
    """With the values before and after."""
    dead_letter(how=failure(FIRST))
    groups.count_changes()
    by = operator()
    groups.look_after(FIRST, by, assignee=by.user, note="I look at it.", muted_until=None)
    entry = AuditEntry.objects.get(action="group.change")
    assert (entry.subject, entry.reason) == (f"group:{FIRST}", "I look at it.")
    assert entry.after == {"assignee": by.user, "note": "I look at it.", "muted_until": None}


def test_many_letters_in_one_statement_make_one_change_for_each_group() -> None:
    """So a burst costs little, and its counters are there after one statement."""
    many_dead_letters(1_000, owner(), groups=10)
    assert LetterGroupChange.objects.count() == 10
    groups.count_changes()
    assert set(LetterGroup.objects.values_list("open", flat=True)) == {100}
