"""On each pool of a real worker, an attempt at an async task owns what it starts."""

import pytest

from tests.own_worker.shop import OwnWorkerShop

pytestmark = pytest.mark.slow

MODULE = "shop.async_attempts"


@pytest.fixture(scope="module", params=["prefork", "threads"])
def pool(request):
    return request.param


@pytest.fixture(scope="module")
def shop(pool, lab, shop_template, tmp_path_factory):
    for server in lab.broker, lab.locks:
        server.start()
        server.flush()
    database, path = (
        lab.postgres.create("async_attempts", shop_template),
        tmp_path_factory.mktemp(pool),
    )
    with OwnWorkerShop(lab, path / "shop", database, SEKALI="durable", ADD_ONS="tenants") as shop:
        shop.worker(f"-P {pool} -c 2 --include {MODULE}")
        yield shop
        print(shop.logs())  # noqa: T201  (shown if a test fails)


def test_the_retry_begins_after_what_a_failed_gather_has_left(shop):
    assert shop.evaluate(MODULE, "ending(announce.delay())") == ["SUCCESS", None]
    order = ["upload began", "mail cancelled", "upload ended", "retry"]
    assert [each for (each,) in shop.notes("announce")] == order


def test_a_helper_thread_is_in_the_tenants_schema(shop):
    assert shop.evaluate(MODULE, "in_tenant()") == ["north", "public"]


def test_busy_threads_stall_no_other_task(shop):
    assert shop.evaluate(MODULE, "beside_busy_threads()") == ["public"] * 4


def test_a_soft_limit_during_a_query_cancels_the_coroutine(shop, pool):
    seconds = 1000 if pool == "prefork" else 4  # on threads, the query may finish
    seen = shop.evaluate(MODULE, f"interrupted('soft', {seconds}, soft_time_limit=3)")
    assert seen == ["FAILURE", "SoftTimeLimitExceeded", 1, 0, True]


def test_the_pools_last_resort_ends_a_query_and_the_coroutine(shop, pool):
    """Threads can't be terminated, and the hard limit kills a child."""
    limit, *ending = {
        "prefork": ["", "REVOKED", "TaskRevokedError"],
        "threads": ["time_limit=3", "FAILURE", "TimeLimitExceeded"],
    }[pool]
    assert shop.evaluate(MODULE, f"interrupted('last', 1000, {limit})") == [*ending, 1, 0, True]


def test_a_deadlock_of_two_helpers_ends_with_both_calls_done(shop):
    assert shop.evaluate(MODULE, "crossed()") == [["SUCCESS", None]] * 2


def test_an_atomic_tasks_own_loop_may_read_but_not_write(shop):
    assert shop.evaluate(MODULE, "in_own_loop()") == ["FAILURE", "RuntimeError", False]
    assert [each for (each,) in shop.notes("own loop")] == [0]


def test_aget_raises_for_a_chain_whose_first_task_was_revoked(shop):
    assert shop.evaluate(MODULE, "revoked_chain()") == "TaskRevokedError"
