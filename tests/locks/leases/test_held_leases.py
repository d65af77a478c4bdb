"""The list of leases for operators, and ``manage.py leases``."""

import json
import os
import socket
from collections.abc import Iterator

import pytest
from django.core.management import CommandError
from pytest_django import Settings

from locks import Lease
from locks.leases.held_leases import held_leases
from locks.leases.process_identity import set_process_name
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.locks.command_output import output_of

pytestmark = pytest.mark.slow


@pytest.fixture
def named_process() -> Iterator[None]:
    set_process_name("worker-1@here")
    yield
    set_process_name("")


def test_the_list_shows_who_holds_a_lease(store: str, named_process: None) -> None:
    lease = Lease("inventory:user:42", ttl=60, owner="operation-7:3", fenced=True)
    lease.acquire()
    (held,) = held_leases()
    assert (held.key, held.owner, held.host, held.pid, held.process, held.fence) == (
        "inventory:user:42",
        "operation-7:3",
        socket.gethostname(),
        os.getpid(),
        "worker-1@here",
        lease.fence,
    )
    assert 0 <= held.age < 60
    assert 0 < held.remaining <= 60


def test_the_oldest_lease_comes_first_also_after_a_renewal(store: str) -> None:
    first, second = Lease("z", ttl=60), Lease("a", ttl=60)
    first.acquire()
    wait_until(lambda: held_leases()[0].age > 0.1)
    second.acquire()
    first.renew()
    assert [lease.key for lease in held_leases()] == ["z", "a"]


def test_a_lease_that_ended_is_not_listed(store: str, pass_time) -> None:
    Lease("a", ttl=30).acquire()
    released = Lease("b", ttl=60)
    released.acquire()
    released.release()
    pass_time(30)
    assert not held_leases()


def test_thousands_of_leases_are_all_listed(locks: ValkeyServer) -> None:
    for number in range(1500):
        Lease(f"key-{number}", ttl=60, owner="me").acquire()
    assert len({lease.key for lease in held_leases()}) == 1500


def test_the_command_prints_a_table_and_marks_old_leases(
    locks: ValkeyServer, settings: Settings
) -> None:
    Lease("a", ttl=60, owner="me").acquire()
    header, line = output_of("leases").splitlines()
    assert header.split() == ["key", "owner", "host", "pid", "process", "age", "left", "fence"]
    assert line.startswith("a ")
    assert "OLD" not in line
    settings.SEKALI_LOCKS_OLD_AFTER = 0
    assert "OLD" in output_of("leases")
    assert len(output_of("leases", "--older-than", "100").splitlines()) == 1


def test_the_command_prints_json(locks: ValkeyServer) -> None:
    Lease("a", ttl=60, owner="me").acquire()
    (row,) = json.loads(output_of("leases", "--json"))
    assert row["key"] == "a"
    assert row["owner"] == "me"
    assert row["old"] is False


def test_the_command_fails_when_the_server_is_down(settings: Settings) -> None:
    settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    with pytest.raises(CommandError, match="cannot be reached"):
        output_of("leases")
