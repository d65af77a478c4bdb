"""The process of the sandbox: under load, killed, and with invalid requests."""

import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from deploy.sandbox.database import Database
from tests.lab.waiting import PATIENCE, wait_until
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow

TREE = Path(__file__).resolve().parents[2]


def test_slow_calls_hold_up_no_other_and_do_not_survive_a_kill(sandbox: SandboxProcess) -> None:
    with sandbox.request_in_progress(*(f"k{number}" for number in range(100))):
        assert sandbox.pay("other").status_code == 200

    assert "Idempotent-Replayed" not in sandbox.pay("k0").headers
    assert [row["key"] for row in sandbox.charges()] == ["other", "k0"]


def test_its_data_survives_a_kill(sandbox: SandboxProcess) -> None:
    """Ledger, keys, snapshots and faults."""
    paid = sandbox.pay("k")
    sandbox.faults(supplier={"mode": "slow", "delay_s": 0.1})
    items = [{"sku": "sku-1", "quantity": 3}]
    sandbox.http.put("/supplier/users/5", json={"revision": 9, "items": items})
    sandbox.http.get("/supplier/users/5/items")
    faults = sandbox.http.get("/faults").json()

    sandbox.process.kill()
    sandbox.process.start()

    assert [row["key"] for row in sandbox.charges()] == ["k"]
    replayed = sandbox.pay("k")
    assert (replayed.headers["Idempotent-Replayed"], replayed.json()) == ("true", paid.json())
    assert sandbox.supplier_calls() == 1
    assert sandbox.http.get("/faults").json() == faults
    assert sandbox.http.get("/supplier/users/5/items").json()["revision"] == 9


def test_a_ledger_of_an_earlier_release_opens(tmp_path: Path) -> None:
    old = Database(tmp_path / "ledger")
    old.execute("ALTER TABLE refund DROP COLUMN status")
    old.execute("INSERT INTO refund VALUES (1, 're_1', 'ch_1', 'pi_1', 50, 'eur', NULL, '{}', 0)")
    old.close()

    with closing(Database(tmp_path / "ledger")) as new:
        assert new.row("SELECT status FROM refund")["status"] == "succeeded"


def test_it_ends_at_once_when_asked_to(sandbox: SandboxProcess) -> None:
    """Also with a slow call and an idle connection."""
    sandbox.faults(supplier={"mode": "slow", "delay_s": 3600})
    with socket.create_connection(("127.0.0.1", sandbox.http.base_url.port or 0)) as waiting:
        waiting.sendall(b"GET /supplier/users/1/items HTTP/1.1\r\nHost: x\r\n\r\n")
        wait_until(lambda: sandbox.supplier_calls() == 1)
        assert sandbox.process.terminate(timeout=60) == 0
    sandbox.process.start()


def test_it_prints_why_it_cannot_start(sandbox: SandboxProcess, tmp_path: Path) -> None:
    """One line without a traceback."""
    taken = str(sandbox.http.base_url.port)
    for options in (["--port", taken, "--db", str(tmp_path / "db")], ["--db", str(tmp_path)]):
        done = subprocess.run(
            [sys.executable, "-m", "deploy.sandbox", "--port", "0", *options],
            cwd=TREE,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        assert done.returncode == 1
        assert done.stderr.startswith("The sandbox cannot serve: ")


def test_it_survives_invalid_http(sandbox: SandboxProcess) -> None:
    port = sandbox.http.base_url.port or 0
    for words in (b"hello\r\n\r\n", b"\x16\x03\x01\x02\x00", b"POST / HTTP/1.1\r\nHost: x\r\n"):
        with socket.create_connection(("127.0.0.1", port), timeout=PATIENCE) as caller:
            caller.sendall(words)
            caller.shutdown(socket.SHUT_WR)
            caller.recv(65536)
    too_large = sandbox.http.put("/faults", content=b"x" * (2 * 1024 * 1024))
    assert too_large.status_code == 413
    assert sandbox.http.get("/healthz").json() == {"status": "ok"}
