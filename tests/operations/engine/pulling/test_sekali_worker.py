"""``manage.py sekali_worker`` in a project that has its own Celery."""

import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from celery import current_app
from django.core.management import CommandError, call_command

from deploy.local import TREE
from operations.engine.broker import own_application
from tests.lab.bad_messages import message_of
from tests.lab.process import is_gone
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import django, run, start, store

pytestmark = pytest.mark.slow


def test_it_runs_beside_the_projects_celery(stack):
    """On one Redis database that forbids INFO and CONFIG, with one kept database session."""
    with stack.lab.broker.client() as ours, stack.lab.cache.client() as theirs:
        ours.execute_command("ACL SETUSER managed on >secret ~* &* +@all -@dangerous")
        url = f"redis://managed:secret@{stack.broker_url.rpartition('@')[2]}"
        with redis.Redis.from_url(url) as managed, pytest.raises(redis.ResponseError):
            managed.info()
        taken = {b"celery", b"housekeeping", b"dead_letter", b"guest.long"}
        for queue in taken:
            ours.lpush(queue, "of the project")
        worker = start(stack, GUEST_REDIS_URL=url)

        assert run("guest.long").result["session"] == run("guest.long").result["session"]
        assert run("guest.delegate").state == "done"
        assert theirs.llen("celery") == 2
        ours.lpush("sekali.op.guest.long", theirs.rpop("celery"))
        wait_until(lambda: "Received unregistered task" in worker.output())
        shared = {b"_kombu.binding_deadlines"}  # an index of all applications, by exchange
        assert {key for key in ours.scan_iter() if b"sekali" not in key} - shared == taken
        assert ours.publish("/0.celery.pidbox", "") == 0
        assert ours.publish("/0.sekali.celery.pidbox", "") == 1
        assert not theirs.keys("celery-task-meta-*")
    assert "broker_unavailable" not in worker.output()
    children = worker.children()
    assert worker.terminate() == 0
    assert [is_gone(child.pid) for child in children] == [True]


@pytest.mark.release
def test_handlers_may_start_processes_which_end_at_a_time_limit(stack, tmp_path):
    start(stack)
    for method in ("fork", "spawn", "forkserver"):
        assert run("guest.pool", text=method).result == {"values": [1, 2]}
    for file in (tmp_path / "soft", tmp_path / "hard"):
        run("guest.hang", text=str(file))
        wait_until(lambda file=file: is_gone(int(file.read_text())))


def test_a_cold_shutdown_ends_a_handlers_processes_and_counts_no_attempt(stack, tmp_path):
    worker, file = start(stack), tmp_path / "pid"
    row = store("guest.shell", text=str(file))
    pid = int(wait_until(lambda: file.exists() and file.read_text()))
    os.kill(worker.pid, signal.SIGQUIT)
    wait_until(lambda: is_gone(pid) and not worker.is_running)
    assert row.values_list("state", "attempts", "losses").get() == ("pending", 0, 0)


def test_sigterm_to_every_process_leaves_running_attempts_their_grace(stack, tmp_path):
    worker, gate = start(stack, SEKALI_SHUTDOWN_GRACE="600"), tmp_path / "gate"
    row = store("guest.gate", text=str(gate))
    wait_until(gate.with_suffix(".entered").exists)
    for pid in [*(child.pid for child in worker.children()), worker.pid]:
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: "Warm shutdown" in worker.output())
    gate.touch()
    wait_until(lambda: not worker.is_running)
    ended = row.get()
    assert (ended.state, ended.attempts, ended.result) == ("done", 1, {"code": -signal.SIGTERM})
    assert worker.returncode == 0


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "levels"),
    [
        ([], ["info"]),
        (["--loglevel=debug"], ["info", "debug"]),
        (["-l", "WARNING"], []),
    ],
)
def test_a_handler_has_the_standard_streams_and_its_loggers(stack, options, levels):
    worker = django(stack, "sekali_worker", "-c", "1", *options, PYTHONUNBUFFERED="")
    assert run("guest.talk").state == "done"
    wait_until(lambda: "printed" in worker.output())
    output = worker.output()
    assert {"from a program", "as bytes", "printed 1"} <= set(output.splitlines())
    assert re.findall(r"task logger at (\w+) .*kind=guest.talk", output) == levels
    assert (output.count("task logger"), output.count("plain logger")) == (len(levels), 1)


@pytest.mark.release
@pytest.mark.parametrize(
    "queue",
    [
        "queue.Queue",
        "queue.SimpleQueue",
        "multiprocessing.Queue",
    ],
)
def test_a_queue_listener_of_the_settings_writes_each_record_once(stack, queue):
    settings = "tests.operations.engine.pulling.guest.queued_logging"
    worker = start(stack, DJANGO_SETTINGS_MODULE=settings, GUEST_QUEUE=queue)
    assert run("guest.talk").state == "done"
    wait_until(lambda: "listener: attempt_finished" in worker.output())
    assert worker.terminate() == 0
    lines = worker.output().splitlines()
    assert lines.count("listener: task logger at info") == 1
    assert lines.count("listener: plain logger") == 1


@pytest.mark.release
def test_worker_and_doctor_explain_a_kind_in_a_module_that_workers_do_not_import(stack):
    def report():
        doctor = django(stack, "doctor")
        wait_until(lambda: not doctor.is_running)
        return doctor.output()

    module = "tests.operations.engine.pulling.guest.emails"
    worker = start(stack)
    assert "unknown kinds" not in report()
    django(stack, "shell", "-c", f"from {module} import welcome; welcome.enqueue()")
    wait_until(lambda: "kind_unknown" in worker.output())
    for output in (worker.output(), report()):
        assert f"{module}.welcome" in output
        assert "Workers import only operations.py and tasks.py" in output


@pytest.mark.parametrize("method", ["connection", "connection_for_read", "connection_for_write"])
def test_no_connection_goes_to_the_projects_broker(monkeypatch, settings, method):
    monkeypatch.setenv("CELERY_BROKER_URL", "redis://127.0.0.1/1")
    settings.SEKALI_BROKER_URL = "redis://127.0.0.1/2"
    assert getattr(own_application.get(), method)().virtual_host == "2"


def test_other_threads_keep_the_projects_application():
    with ThreadPoolExecutor(1) as thread:
        own_application.Application("guest", fixups=[]).set_default()
        assert thread.submit(lambda: current_app.main).result() != "guest"


@pytest.mark.parametrize("option", ["--queues=scripted.locl", "--concurrency=0"])
def test_a_wrong_option_is_refused(option):
    with pytest.raises(CommandError, match=r"Choose from: .*scripted\.local|at least 1"):
        call_command("sekali_worker", option)


@pytest.mark.release
def test_a_selected_queue_brings_those_of_its_aliases(stack):
    start(stack, "--queues", "guest.long", "--no-dispatcher")
    row = store("guest.former")
    with stack.lab.broker.client() as client:
        client.lpush("sekali.op.guest.pool", "for another worker")
        client.lpush("sekali.op.guest.former", message_of(row.get().pk, "guest.former").as_item)
        wait_until(lambda: row.get().state == "done")
        assert client.llen("sekali.op.guest.pool") == 1


@pytest.mark.in_ci("SIGKILL*")
@pytest.mark.parametrize(("sent", "code"), [("SIGINT", 0), ("SIGKILL", -9)])
def test_no_child_outlives_the_worker(stack, sent, code):
    worker = start(stack)
    assert run("guest.long").state == "done"
    children = worker.children()
    os.kill(worker.pid, signal.Signals[sent])
    wait_until(lambda: not worker.is_running and all(is_gone(child.pid) for child in children))
    assert worker.returncode == code


def test_reload_names_the_package_that_it_lacks(monkeypatch, settings):
    settings.SEKALI_BROKER_URL = "redis://localhost:1"
    monkeypatch.setitem(sys.modules, "watchfiles", None)
    with pytest.raises(CommandError, match="pip install watchfiles"):
        call_command("sekali_worker", "--reload")


@pytest.mark.release
def test_reload_survives_a_syntax_error(stack, tmp_path):
    code = "from tests.operations.engine.pulling.guest.settings import *\n"
    file = tmp_path / "edited.py"
    file.write_text(code)
    env = {"DJANGO_SETTINGS_MODULE": "edited", "PYTHONPATH": str(TREE)}
    worker = start(stack, "--reload", cwd=tmp_path, **env)
    file.write_text("def (")
    wait_until(lambda: "SyntaxError" in worker.output())
    file.write_text(code)
    wait_until(lambda: worker.output().count("ready.") >= 2)
    assert run("guest.long").state == "done"
    assert worker.terminate() == 0
