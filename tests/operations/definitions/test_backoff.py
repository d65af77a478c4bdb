"""Delays before retries."""

import pytest

from operations.definitions.backoff import JITTER, delay_before_retry


@pytest.mark.req("B6")
def test_a_schedule_is_kept_and_jitter_spreads_the_retries() -> None:
    """A retry never comes early."""
    schedule = (5, 15, 45, 120)
    for retry, delay in enumerate((*schedule, 120), start=1):
        delays = {delay_before_retry(schedule, retry, jitter=True) for _ in range(200)}
        assert all(delay <= one <= delay * (1 + JITTER) for one in delays)
        assert len(delays) > 100
        assert delay_before_retry(schedule, retry, jitter=False) == delay


def test_a_factor_doubles_up_to_a_bound() -> None:
    """As Celery's ``retry_backoff``, but the first retry is not immediate."""
    assert [delay_before_retry(5, n, jitter=False) for n in (1, 2, 3, 20)] == [5, 10, 20, 600]
