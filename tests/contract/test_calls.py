import pytest

from operations import KeyReused
from tests.contract import feature
from tests.lab.jobs import fresh


@feature("Idempotency keys")
def test_a_key_gets_one_call(jobs):
    runs = []

    @jobs.declare()
    def double(number: int):
        runs.append(number)
        return 2 * number

    first = jobs.call(double, 2, using={"key": "one"})
    jobs.work()
    assert jobs.call(double, 2, using={"key": "one"}) == first
    with pytest.raises(KeyReused):
        jobs.call(double, 3, using={"key": "one"})
    jobs.work()
    assert (runs, fresh(first).result) == ([2], 4)


@feature("Retries and dead letters")
def test_a_call_is_retried_and_then_becomes_a_dead_letter(jobs):
    retrying = {"autoretry_for": (ConnectionError,), "max_retries": 1, "retry_backoff": 500}
    retrying["retry_jitter"] = False

    @jobs.declare(for_operation=retrying, for_task=retrying)
    def fetch():
        raise ConnectionError

    row = jobs.call(fetch)
    assert jobs.attempt(row).state == "pending"
    jobs.skip_wait()
    row = jobs.attempt(row)
    assert (row.state, row.attempts) == ("dead", 2)
