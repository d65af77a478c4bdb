"""Two hundred readers of one key in four processes."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from pytest_django import DjangoDbBlocker

from locks.cache.load_limits import SHARED_SLOTS
from tests.lab.fixtures import use_database
from tests.lab.scripted.models import Counter
from tests.lab.services import DATABASE, Lab
from tests.lab.waiting import wait_until
from tests.locks.cache.cached_counter import let_it_expire
from tests.locks.cache.reader_processes import Process, ReaderProcesses, at_once

pytestmark = pytest.mark.slow

READERS = 200
#: Where each of them connects to the database. Still several times as many as may load at once.
LOADERS = 60
#: Seconds. Much longer than it takes to start two hundred threads.
LOAD = 0.5
TOKEN = "sekali:1:readers-strict@1:hot!fill"


@pytest.fixture(scope="module")
def processes(
    lab: Lab, django_db_setup: None, django_db_blocker: DjangoDbBlocker
) -> Iterator[ReaderProcesses]:
    lab.cache.start()
    with ReaderProcesses(4, environment(lab)) as processes:
        yield processes


def environment(lab: Lab) -> dict[str, str]:
    return {
        "DATABASE_URL": lab.postgres.url_of(DATABASE),
        "CACHE_LOADS": "100",  # so that only the limit of all processes matters
    }


@pytest.fixture(autouse=True)
def counters(source: None, lab: Lab) -> None:
    use_database(DATABASE)
    lab.cache.start()
    lab.cache.flush()
    Counter.objects.create(name="hot", value=1)


@pytest.mark.req("E5")
def test_a_missing_hot_key_is_loaded_once(processes: ReaderProcesses) -> None:
    """The other readers wait for it."""
    readings, loads = processes.read("patient", "hot", READERS, LOAD)
    assert len(loads) == 1
    assert [reading.error for reading in readings if reading.error] == []
    assert [reading.value for reading in readings] == [1] * READERS


def test_an_expired_hot_key_is_loaded_once_and_the_others_get_the_expired_value(
    lab: Lab, processes: ReaderProcesses
) -> None:
    """Without waiting."""
    processes.read("lenient", "hot", 1)
    Counter.objects.update(value=2)
    with lab.cache.client() as client:
        let_it_expire(client, "sekali:1:readers-lenient@1:hot")
    readings, loads = processes.read("lenient", "hot", READERS, 6)
    assert len(loads) == 1
    # A reader that starts after the load has ended gets the new value.
    values = [reading.value for reading in readings]
    assert values.count(1) > READERS / 10
    assert values.count(1) + values.count(2) == READERS
    assert values.count(2) >= 1


@pytest.mark.req("E5")
def test_after_a_failed_load_another_reader_loads(processes: ReaderProcesses) -> None:
    """Only the reader whose load failed gets the error."""
    readings, loads = processes.read("patient", "hot", READERS, [-LOAD, 0.1])
    errors = [reading.error for reading in readings if reading.error]
    # The first load of each process fails, if it has one.
    assert set(errors) == {"ZeroDivisionError"}
    assert len(errors) == len(loads) - 1 <= 4
    assert {reading.value for reading in readings if not reading.error} == {1}
    assert at_once(loads) == 1


def load_for_themselves(processes: ReaderProcesses) -> None:
    """All readers load the value, because the owner of the token does not store it."""
    readings, loads = processes.read("strict", "hot", LOADERS, 0.02)
    assert [reading.error for reading in readings if reading.error] == []
    assert [reading.value for reading in readings] == [1] * LOADERS
    assert len(loads) > 1
    assert at_once(loads) <= SHARED_SLOTS


def test_while_a_dead_process_has_the_token_few_readers_load_at_once(
    lab: Lab, processes: ReaderProcesses
) -> None:
    """After a limited wait, and within the limit that all processes share."""
    with lab.cache.client() as client:
        client.set(TOKEN, "of a dead process", px=120_000)
    load_for_themselves(processes)


@pytest.mark.release
def test_after_the_death_of_the_loading_process_the_value_is_cached_again(
    lab: Lab, processes: ReaderProcesses
) -> None:
    """When the lease of the load has ended."""
    with loading(lab) as victim:
        victim.kill()
        load_for_themselves(processes)
        with lab.cache.client() as client:
            client.expire(TOKEN, 0)
    wait_until(lambda: not processes.read("strict", "hot", 4)[1])


@pytest.mark.release
def test_a_loading_process_that_was_paused_cannot_store_its_value(
    lab: Lab, processes: ReaderProcesses
) -> None:
    """However long the pause was."""
    with loading(lab, 6) as victim:
        victim.send(signal.SIGSTOP)
        load_for_themselves(processes)
        with lab.cache.client() as client:
            client.expire(TOKEN, 0)
        wait_until(lambda: not processes.read("strict", "hot", 4)[1])
        Counter.objects.update(value=2)
        with lab.cache.client() as client:
            # An invalidation.
            client.delete("sekali:1:readers-strict@1:hot", TOKEN)
        victim.send(signal.SIGCONT)
        assert victim.answer()["readings"]
        readings, _ = processes.read("strict", "hot", READERS)
    assert {reading.value for reading in readings} == {2}


@contextmanager
def loading(lab: Lab, seconds: float = 30) -> Iterator[Process]:
    """A process that is loading the value."""
    with ReaderProcesses(1, environment(lab)) as processes:
        processes.begin("strict", "hot", 1, seconds)
        with lab.cache.client() as client:
            wait_until(lambda: client.keys("*hot!fill"), message="nobody loads", every=0.01)
            # The test decides when the token expires: its next owner loads outside the limit.
            assert client.expire(TOKEN, 600)
        yield processes.all[0]


@pytest.mark.in_ci("stop")
@pytest.mark.req("E7")
@pytest.mark.usefixtures("cache_server")
@pytest.mark.parametrize("what", ["stop", "kill", "restart", "flush"])
def test_the_cache_fails_in_the_middle_of_a_stampede(lab: Lab, what: str) -> None:
    """Every answer is right and in time, and the load on the database is limited."""
    slots = 4
    with ReaderProcesses(
        4, environment(lab) | {"CACHE_LOADS": str(slots), "CACHE_REST": "60", "CACHE_TIMEOUT": "2"}
    ) as processes:
        processes.begin("patient", "hot", LOADERS, 0.1)
        with lab.cache.client() as client:
            wait_until(lambda: client.keys("*hot*"), message="nobody loads", every=0.01)
        getattr(lab.cache, what)()
        readings, loads = processes.end()
        lab.cache.recover()
    assert [reading.error for reading in readings if reading.error] == []
    assert [reading.value for reading in readings] == [1] * LOADERS
    assert at_once(loads) <= 4 * slots


@pytest.mark.release
def test_readers_do_not_wait_for_ever_for_a_slow_load(processes: ReaderProcesses) -> None:
    """Few of them load at the same time."""
    readings, loads = processes.read("strict", "hot", 40, [8, 0.05])
    assert [reading.value for reading in readings] == [1] * 40
    assert len(loads) > 4
    assert at_once(loads) <= SHARED_SLOTS + 1
    first_end = min(load.ended for load in loads if load.ended - load.began >= 8)
    assert sum(load.began < first_end for load in loads) > 1, "no load began before it ended"
