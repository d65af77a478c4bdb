"""The file by which health checks see that a process works."""

from pathlib import Path
from typing import Any

import pytest

from operations.observability.liveness import show_life
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_a_file_that_cannot_be_written_stops_nobody(settings: Any, tmp_path: Path) -> None:
    settings.SEKALI_ALIVE_PATH = str(tmp_path / "no such directory" / "alive")
    show_life()


@pytest.mark.in_ci("dispatcher-kill")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("role", "outage"),
    [
        pytest.param("worker", "kill", marks=pytest.mark.release),
        ("dispatcher", "kill"),
        # They are frozen: connections stay open, and nobody answers.
        ("worker", "stop"),
    ],
)
@pytest.mark.production_timeouts
def test_it_is_set_also_while_all_servers_are_down(
    stack: Stack, tmp_path: Path, role: str, outage: str
) -> None:
    """A restart of the process would not bring them back."""
    file = tmp_path / "alive"
    add = stack.add_worker if role == "worker" else stack.add_dispatcher
    process = add(env={"SEKALI_ALIVE_PATH": str(file)})

    def is_set_again() -> None:
        file.unlink()
        # Half of the time after which the health checks of deploy/kubernetes fail.
        wait_until(file.exists, timeout=60)

    wait_until(file.exists, timeout=60)
    is_set_again()
    for server in stack.lab.servers:
        getattr(server, outage)()
    # The first time may be from before.
    for _ in range(2):
        is_set_again()
    process.kill()
