"""One customer's dead endpoint is advice, and the same errors on all customers are a problem."""

import pytest

from operations.models import Operation
from operations.store.ending import settlement
from operations.store.ending.ending_types import Retry
from tests.operations.operators.dead_letters.dead import failure, succeed
from tests.operations.operators.fleet.examining import findings
from tests.operations.store.steps import RETENTION, claim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("locks")]


@pytest.mark.parametrize("column", ["resource", "rate_key"])
@pytest.mark.parametrize(
    ("attempts", "is_advice"),
    [
        ("A b A c A", True),  # a capital letter fails
        ("A A A a", False),  # no other value has succeeded
        ("b c A A A", False),  # the others succeeded before the errors began
        ("A B c A B", False),
        ("A A A" + " b" * 10 + " C", True),
    ],
)
def test_errors_on_one_value_are_advice_while_others_succeed(
    mail_task, column, attempts, is_advice
):
    for value in attempts.split():
        call = Operation.objects.get(pk=mail_task.delay().id)
        if value.islower():
            succeed(call.pk, call.kind)
        else:
            settlement.settle(
                claim(call.pk, call.kind).row, Retry(failure(), 60), retention=RETENTION
            )
        Operation.objects.filter(pk=call.pk).update(**{column: value.lower()})
    (finding,) = findings("operations")
    assert (finding.advice, finding.runbook == "bad-deploy") == (is_advice, not is_advice)
