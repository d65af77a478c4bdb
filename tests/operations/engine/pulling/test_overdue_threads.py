"""Time limits on threads, while many attempts reach theirs at once."""

from collections import Counter

import pytest

from operations.models import Attempt, Operation
from tests.operations.engine.pulling.threaded.helpers import OVERDUE, at_gate, ended, jobs, start

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def workers():
    return []


@pytest.fixture
def worker(shared_stack, workers):
    if not workers:
        workers.append(start(shared_stack, "--threads", "8", **OVERDUE))
    return workers[0]


@pytest.mark.release
@pytest.mark.parametrize("count", [60, 600])
def test_each_handler_gets_its_soft_limit(worker, count):
    ids = [jobs("restless", app="overdue", number=number).get().id for number in range(count)]
    ended(Operation.objects.filter(pk__in=ids))
    errors = Attempt.objects.filter(operation__in=ids).values_list("error_type", flat=True)
    assert Counter(errors) == {"SoftTimeLimitExceeded": count}
    assert "thread_given_up" not in worker.output()


def test_one_attempt_does_not_delay_the_limit_of_another(worker, tmp_path):
    obstructing = jobs("obstructing", app="overdue", gate=(gate := tmp_path / "gate"))
    at_gate(gate, 1)
    (row,) = ended(jobs("endless", app="overdue"))
    assert row.history.get().error_type == "SoftTimeLimitExceeded"
    assert obstructing.get().state == "running"
    gate.touch()
