"""The pool that threads share: who waits, and who gets an additional connection."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from operations.engine.attempts import soft_time_limit
from operations.engine.pulling.threads.connection_pool import NotAdmitted, Pool, Use
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def stopping():
    return threading.Event()


@pytest.fixture
def pool(as_worker, stopping, monkeypatch):
    """Its one connection for handlers is lent. The test calls what its thread would."""
    as_worker()
    monkeypatch.setattr(Pool, "_tend", lambda _: None)
    pool = Pool(2, stopping.is_set)
    checkout = pool.lend(Use.TRANSACTION)
    yield pool
    pool.take_back(checkout)
    for raw, _ in pool._idle:
        raw.close()


def let_time_pass(pool, ticks=100):
    for _ in range(ticks):
        with pool._lock:
            pool._relieve_a_stalled_queue()
            pool._send_spare_threads_away()
            pool._give_places()


def test_sekalis_own_statements_do_not_wait_for_handlers(pool):
    pool.take_back(checkout := pool.lend(Use.OWN))
    assert not checkout.raw.closed


@pytest.mark.parametrize("use", [Use.QUERY, Use.TRANSACTION])
def test_a_handler_that_has_begun_gets_one_more_only_when_none_comes_back(pool, use):
    with ThreadPoolExecutor(1) as thread:
        lent = thread.submit(pool.lend, use)
        wait_until(lambda: pool._queues[use].waiting)  # without the pool's thread, for ever
        let_time_pass(pool)
        pool.take_back(lent.result())


def test_the_likely_holders_of_a_lock_get_one_first(pool):
    """Those are the oldest attempt, and the one that has asked last."""
    waiting, checkouts = pool._queues[Use.TRANSACTION].waiting, []

    def borrow(began):
        soft_time_limit.timer().began = began
        return pool.lend(Use.TRANSACTION)

    with ThreadPoolExecutor(4) as threads:
        for began in (2, 1, 3, 4):
            checkouts.append(threads.submit(borrow, began))
            wait_until(lambda: len(waiting) == len(checkouts))
        while len(waiting) > 2:
            let_time_pass(pool, 1)
        left = [waiter.attempt_began for waiter in waiting]
        let_time_pass(pool, 200)
        for checkout in checkouts:
            pool.take_back(checkout.result())
    assert left == [2, 3]


def test_an_operation_that_has_not_begun_waits_until_the_process_stops(pool, stopping):
    with ThreadPoolExecutor(1) as thread:
        lent = thread.submit(pool.lend, Use.ADMISSION)
        waiting = wait_until(lambda: pool._queues[Use.ADMISSION].waiting)
        let_time_pass(pool)
        still_waiting = len(waiting)
        stopping.set()
        let_time_pass(pool)
        assert (still_waiting, type(lent.exception())) == (1, NotAdmitted)


def test_one_thread_keeps_waiting_for_each_kind_and_for_each_named_operation(pool, stopping):
    waiting, asked = pool._queues[Use.ADMISSION].waiting, []
    with ThreadPoolExecutor(5) as threads:
        for kind in ("a", "b", "a", None, None):
            asked.append(threads.submit(pool.lend, Use.ADMISSION, kind=kind))
            wait_until(lambda: len(waiting) == len(asked))
        let_time_pass(pool, 1)
        at_first = len(waiting)
        let_time_pass(pool)
        left = [waiter.kind for waiter in waiting]
        stopping.set()
        let_time_pass(pool)
    assert (at_first, left) == (5, ["a", "b", None, None])
