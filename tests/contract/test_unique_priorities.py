"""A ``unique`` call meets a waiting call of another priority."""

import pytest

from operations.celery.calls import addresses
from tests.contract import feature

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("options", "merges"),
    [
        pytest.param({}, False, marks=pytest.mark.quick),
        ({"expires": 600}, False),
        ({"debounce": 60}, True),
        ({"resource": "index", "order": "fifo"}, True),
    ],
)
@feature("`unique`, `debounce` and `max_delay`")
def test_an_urgent_call_does_not_merge_into_the_backlog(jobs, options, merges):
    is_reversed = jobs.is_task and addresses.urls_of(jobs.app)[0].startswith("redis")
    low, high = (9, 1) if is_reversed else (1, 9)

    @jobs.declare(unique="{product}", **options)
    def index(product: int) -> None: ...

    def call(product, priority):
        return jobs.call(index, product, using={"priority": priority})

    waiting, urgent = call(1, low), call(1, high)
    assert (urgent == waiting) == merges
    assert call(1, high) == urgent
    assert call(2, high) == call(2, low)
