"""Pages don't depend on the wording of a stored sentence, unless an earlier release stored it."""

import pytest

from operations.admin.audit_text import sentence
from operations.models import AuditEntry

pytestmark = pytest.mark.slow

RELEASED = "Refused: the permission operations.replay is missing."


@pytest.mark.parametrize(
    ("refused", "reason", "expected"),
    [
        (True, "Other words.", True),
        (False, RELEASED, False),
        (None, RELEASED, True),
        (None, "Fixed.", False),
    ],
)
def test_a_column_says_whether_an_audit_entry_is_a_refusal(refused, reason, expected):
    entry = AuditEntry(action="letter.replay", subject="letter:7", reason=reason, refused=refused)
    assert ("was not allowed" in sentence(entry)) is expected


@pytest.mark.parametrize(("before", "is_cleared"), [(None, False), ({"scope": "eu"}, True)])
def test_only_a_field_that_had_a_value_is_cleared(before, is_cleared):
    about = {"action": "schedule.change", "subject": "schedule:nightly"}
    entry = AuditEntry(**about, before=before, after={"scope": "", "priority": 0})
    assert ("clearing the scope" in sentence(entry)) is is_cleared
    assert "setting the priority to 0" in sentence(entry)
