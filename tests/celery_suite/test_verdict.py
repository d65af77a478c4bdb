"""What makes ``make test-celery`` fail."""

import pytest

from tests.celery_suite.verdict import Run, faults

pytestmark = pytest.mark.slow

PLAIN = Run({"a": "passed", "b": "failed"}, runs=100, not_durable={"add": 100})


def test_a_test_that_fails_on_plain_celery_too_is_no_fault():
    assert faults(PLAIN, Run(PLAIN.outcomes, runs=100, not_durable={"add": 5})) == []


@pytest.mark.parametrize("outcomes", [{"a": "failed"}, {"a": "skipped"}, {"b": "passed"}])
def test_each_test_that_passes_on_plain_celery_must_pass(outcomes):
    (fault,) = faults(PLAIN, Run(outcomes, runs=100, not_durable={}))
    assert fault.endswith(": a")


@pytest.mark.parametrize(("runs", "not_durable"), [(100, {"add": 6}), (0, {})])
def test_nearly_all_runs_must_be_durable(runs, not_durable):
    (fault,) = faults(PLAIN, Run(PLAIN.outcomes, runs, not_durable))
    assert "too few runs" in fault


def test_a_broken_plain_side_proves_nothing():
    broken = Run({"a": "failed"}, runs=1, not_durable={})
    assert "nothing to compare" in faults(broken, broken)[0]
