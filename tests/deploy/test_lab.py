"""The tools in ``tests.lab`` work."""

import re
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest
import redis

from deploy.local import TREE, platform_commands
from tests.deploy.small_programs import has_ended
from tests.lab.pace import LONGEST
from tests.lab.services import Lab, PostgresServer, ValkeyServer
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_each_program_has_the_settings_of_its_environment(lab: Lab) -> None:
    """Also if another one has loaded the platform before."""
    code = "from sekali.conf import conf; print(conf.SEKALI_CLAIM_TTL)"
    for ttl, told in (("3", "3.0"), ("7", "7.0"), ("none", "SEKALI_CLAIM_TTL"), ("3", "3.0")):
        command = platform_commands.manage({"SEKALI_CLAIM_TTL": ttl}, "shell", "-v0", "-c", code)
        done = lab.launcher.run(command, timeout=60)
        assert told in done.stdout + done.stderr
        assert (done.returncode == 0) == (ttl != "none")


def test_the_files_that_start_first_exist():
    assert [file for file in LONGEST if not (TREE / file).exists()] == []


def test_a_paused_server_keeps_its_connections(
    broker: ValkeyServer,
) -> None:
    with broker.client(timeout_s=2) as client:
        client.set("kept", 1)

        broker.stop()
        with pytest.raises(redis.TimeoutError):
            client.get("kept")
        broker.cont()

        assert client.get("kept") == b"1"


def test_a_killed_broker_restarts_with_its_port_and_data(broker: ValkeyServer) -> None:
    url, pid = broker.url, broker.pid
    with broker.client() as client:
        client.set("kept", 1)
        wait_until(lambda: client.info("persistence")["aof_pending_bio_fsync"] == 0)

    broker.kill()
    assert has_ended(pid)
    broker.start()

    assert broker.url == url
    with broker.client() as client:
        assert client.get("kept") == b"1"
        broker.flush()
        assert client.dbsize() == 0


def test_a_snapshot_never_holds_half_a_transaction(broker: ValkeyServer) -> None:
    """Otherwise kombu's copy of a message can lose its index entry, and never be restored."""

    def write():
        while not is_over.is_set():
            client.pipeline().incr("copies").incr("index").execute()

    is_over = threading.Event()
    with broker.client() as client, ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            wait_until(lambda: client.get("copies"))
            for _ in range(20):
                broker.rewind(0)
                copies, index = client.mget("copies", "index")
                assert copies == index
        finally:
            is_over.set()
        writing.result()


def test_a_paused_database_does_not_answer(postgres: PostgresServer) -> None:
    postgres.stop()

    with pytest.raises(psycopg.OperationalError):
        psycopg.connect(postgres.url, connect_timeout=2)

    postgres.recover()
    with postgres.connect() as session:
        assert session.execute("SELECT 1").fetchone() == (1,)


def test_a_killed_database_keeps_its_commits(postgres: PostgresServer) -> None:
    with psycopg.connect(postgres.create("kept")) as session:
        session.execute("CREATE TABLE kept AS SELECT 42 AS answer")

    postgres.kill()
    postgres.start()

    with psycopg.connect(postgres.url_of("kept")) as session:
        assert session.execute("SELECT answer FROM kept").fetchone() == (42,)
    postgres.drop("kept")


def test_the_servers_of_a_killed_test_run_end() -> None:
    script = """
        import signal
        from tests.lab.services import Lab
        lab = Lab()
        lab.broker.start()
        print(lab.broker.pid, flush=True)
        signal.pause()
    """
    command = [sys.executable, "-c", textwrap.dedent(script)]
    with subprocess.Popen(command, cwd=TREE, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout is not None
        pid = int(run.stdout.readline())
        assert not has_ended(pid)
        run.kill()

    wait_until(lambda: has_ended(pid))


def test_a_failed_wait_reports_its_message_and_the_last_value(monkeypatch) -> None:
    monkeypatch.setattr("tests.lab.waiting.PATIENCE", 0)
    said = "no order came (waited 0.05 s, last value: [])"
    with pytest.raises(AssertionError, match=re.escape(said)):
        wait_until(list, timeout=0.05, message="no order came")


@pytest.mark.parametrize(("ci", "code"), [("true", 1), ("", 0)])
def test_ci_accepts_only_known_skips(tmp_path: Path, ci: str, code: int) -> None:
    (tmp_path / "test_skipping.py").write_text(
        "import pytest\ndef test_it():\n    pytest.skip('no such tool here')\n"
    )
    command = [sys.executable, "-m", "pytest", "-c", "/dev/null", "--disable-plugin-autoload"]
    done = subprocess.run(
        [*command, "-p", "tests.lab.skips", "-p", "no:cacheprovider", str(tmp_path)],
        cwd=TREE,
        env={"CI": ci},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == code, done.stdout
    assert ("test_skipping.py::test_it: no such tool here" in done.stdout) == (ci == "true")


def run_tests(directory, *options):
    """Run the tests of a directory with the project's configuration, and so with a lab."""
    command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "-p", "no:cacheprovider"]
    return subprocess.run(
        [*command, *options, str(directory)], cwd=TREE, capture_output=True, text=True, check=False
    )


def test_the_test_fails_that_leaves_the_connection_changed(tmp_path):
    (tmp_path / "test_leaking.py").write_text(
        textwrap.dedent("""
            from django.db import connection

            def test_leaking():
                connection.force_debug_cursor = True

            def test_next():
                pass
        """)
    )
    done = run_tests(tmp_path)

    assert "2 passed, 1 error" in done.stdout, done.stdout
    assert "ERROR at teardown of test_leaking" in done.stdout


@pytest.mark.release
def test_no_test_gets_a_connection_to_a_database_that_was_killed_since(tmp_path):
    (tmp_path / "conftest.py").write_text(
        textwrap.dedent("""
            def pytest_collection_modifyitems(items):
                items.sort(key=lambda item: item.name)  # pytest-django puts those with db first
        """)
    )
    (tmp_path / "test_killing.py").write_text(
        textwrap.dedent("""
            from django.contrib.auth.models import User

            def test_1(db):
                assert not User.objects.exists()

            def test_2(postgres):
                postgres.kill()

            def test_3(db):
                assert not User.objects.exists()
        """)
    )
    done = run_tests(tmp_path, "-v")

    assert re.findall(r"::(test_\d) PASSED", done.stdout) == ["test_1", "test_2", "test_3"], (
        done.stdout
    )


@pytest.mark.release
def test_no_time_out_ends_the_run_while_a_failure_is_reported(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(
        textwrap.dedent("""
            import time
            import pytest

            @pytest.hookimpl(wrapper=True)
            def pytest_runtest_makereport(item, call):
                report = yield
                time.sleep(6 if report.failed else 0)
                return report
        """)
    )
    (tmp_path / "test_failing.py").write_text("def test_it():\n    assert False\n")
    plugins = ["--disable-plugin-autoload", "-p", "pytest_django.plugin", "-p", "pytest_timeout"]
    done = run_tests(tmp_path, *plugins, "--timeout", "5")

    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout
    assert "1 failed" in done.stdout
