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
