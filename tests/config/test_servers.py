"""The API behaves the same on each server, without a proxy."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from deploy.local.command import Command
from deploy.local.ports import HOST
from tests.lab.processes import answers
from tests.operations.api.client import new_client
from tests.operations.api.expect import count, problem

pytestmark = pytest.mark.slow

SERVERS = {
    "runserver": "manage.py runserver --noreload {host}:{port}",
    "gunicorn": "-m gunicorn config.wsgi --no-control-socket --threads 8 --bind {host}:{port} "
    "--keep-alive 300 --timeout 0",
    "uvicorn": "-m uvicorn config.asgi:application --port {port} --timeout-keep-alive 300",
}


@pytest.mark.in_ci("gunicorn")
@pytest.mark.parametrize("name", SERVERS)
def test_an_operation_runs_and_limits_hold(shared_stack, name):
    stack = shared_stack.start(apis=0, sandbox=False)
    port = stack.lab.port()
    url = f"http://{HOST}:{port}"
    argv = [sys.executable, *SERVERS[name].format(host=HOST, port=port).split()]
    command = Command(name=name, argv=argv, env=stack.env | {"SEKALI_MAX_WAIT": "100"})
    server = stack.process(command, lambda _: answers(f"{url}/readyz", timeout=240))
    try:
        server.start()
        with new_client(url) as api, ThreadPoolExecutor(6) as pool:
            api.http.timeout = 120
            done = api.post(body={"label": "x"}, key="k", headers={"Prefer": "wait=100"})
            assert (done.status_code, done.json()["state"]) == (200, "done")
            repeats = pool.map(lambda _: api.post(body={"label": "x"}, key="k"), range(30))
            assert {repeat.json()["id"] for repeat in repeats} == {done.json()["id"]}
            problem(api.post(content=b" " * 65_537), 413, "body_too_large")
            framing = ("Content-Type: application/json", "Transfer-Encoding: chunked")
            chunks = b'9\r\n{"label":\r\n4\r\n"x"}\r\n0\r\n\r\n'
            chunked = api.raw(api.head("Idempotency-Key: k", *framing) + chunks, timeout=240)
            assert chunked.split()[1] == (b"411" if name == "runserver" else b"200")
            assert count(api) == 1
    finally:
        server.discard()
