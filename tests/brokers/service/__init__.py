"""A project with one task and no Redis. ``tests.brokers.conftest.Service`` configures it."""

import json
import os
import sys
from pathlib import Path

from celery import Celery

OPTIONS = json.loads(os.environ["SERVICE"])


def _append(name, *words):
    with Path(OPTIONS["directory"], name).open("a") as file:
        file.write(json.dumps(words) + "\n")


def _refuse_other_servers(event, arguments):
    """Nothing may reach a server that the test has not named, such as a default Redis."""
    if event == "socket.getaddrinfo":
        host, port = arguments[:2]
        if host != "127.0.0.1" or int(port) not in OPTIONS["ports"]:
            _append("refused", host, port)
            raise ConnectionRefusedError(f"{host}:{port} is no server of this test.")


sys.addaudithook(_refuse_other_servers)

app = Celery("service")
if OPTIONS["is_durable"]:
    from operations.celery import make_durable

    make_durable(app)
app.conf.update(OPTIONS["celery"])


@app.task(name=OPTIONS["task"], bind=True)
def note(self, text, _padding="", *, retries=0):
    if self.request.retries < retries:
        raise self.retry(countdown=1)
    _append("runs", OPTIONS["name"], text)
    return text


def error_of(call):
    try:
        call()
    except Exception as error:  # noqa: BLE001
        return type(error).__name__
    return None
