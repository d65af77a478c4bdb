"""``async def`` handlers on real workers."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from operations.models import DeadLetter
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import run, start, store

pytestmark = pytest.mark.slow

PROJECT = {"DJANGO_SETTINGS_MODULE": "tests.operations.engine.pulling.coroutines.settings"}


class Answer(BaseHTTPRequestHandler):
    """Answers with the port of the client, once the test lets it."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.ports.append(self.client_address[1])
        self.server.may_answer.wait()
        body = str(self.client_address[1]).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))


class GatedServer(ThreadingHTTPServer):
    request_queue_size = 100

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Answer)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        self.ports, self.may_answer = [], threading.Event()


@pytest.fixture
def service():
    with GatedServer() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.may_answer.set()
        server.shutdown()


def time_out_one(worker):
    late = run("coroutines.late")
    letter = DeadLetter.objects.get(operation_id=late.pk)
    assert (letter.category, letter.error_type) == ("timeout", "SoftTimeLimitExceeded")
    assert not Group.objects.filter(name=str(late.pk)).exists()
    wait_until(lambda: "cleaned up with 1" in worker.output())


def test_a_prefork_child_keeps_its_client_across_a_time_limit(stack, service):
    service.may_answer.set()
    worker = start(stack, **PROJECT)
    first = run("coroutines.steps", url=service.url)
    time_out_one(worker)
    assert run("coroutines.steps", url=service.url).result["loop"] == first.result["loop"]


@pytest.mark.parametrize("options", [(), ("--threads", "2")], ids=["prefork", "threads"])
def test_an_attempt_ends_its_coroutines_which_can_clean_up(stack, options):
    start(stack, *options, **PROJECT)
    refused, late = run("coroutines.gathers"), run("coroutines.queries")
    assert (refused.state, late.state) == ("failed", "dead")
    assert DeadLetter.objects.get().error_type == "SoftTimeLimitExceeded"
    assert Group.objects.filter(name__in=[str(refused.pk), str(late.pk)]).count() == 2


@pytest.mark.release
def test_fifty_jobs_share_a_loop_and_a_client_and_nothing_else(stack, service):
    worker = start(stack, "--threads", "51", "--connections", "10", **PROJECT)
    with transaction.atomic():  # or a dispatcher could send a row before store() sets its kind
        jobs = [
            (store(f"coroutines.{kind}", url=service.url, refuse=number == 0), number == 0)
            for kind, count in (("atomic", 4), ("steps", 46))
            for number in range(count)
        ]
    wait_until(lambda: len(service.ports) >= 50)
    time_out_one(worker)
    service.may_answer.set()
    wait_until(lambda: all(job.get().finished_at for job, _ in jobs))
    rows = [job.get() for job, _ in jobs]
    assert [(row.state, row.attempts) for row in rows] == [("failed", 1)] + [("done", 1)] * 49
    assert len({tuple(row.result["loop"]) for row in rows[4:]}) == 1
    written = Group.objects.filter(name__in=[str(row.pk) for row in rows])
    assert {group.name for group in written} == {
        str(job.get().pk) for job, is_refused in jobs if not is_refused
    }


def test_a_worker_ends_once_a_handler_blocks_its_loop_past_the_time_limit(stack):
    """Otherwise every later coroutine would time out, and become a dead letter."""
    worker = start(stack, "--threads", "8", **PROJECT)
    blocker = store("coroutines.blocks")
    wait_until(lambda: not worker.is_running)
    assert "the event loop is blocked" in worker.output()
    reports = [line for line in worker.output().splitlines() if "event_loop_blocked" in line]
    assert any(str(blocker.get().pk) in line and "blocks_the_loop" in line for line in reports)
    assert (blocker.get().state, blocker.get().attempts) == ("pending", 1)
