"""Adds a WSGI or an ASGI server to a stack."""

import sys
from dataclasses import replace

from deploy.local import platform_commands
from deploy.local.ports import HOST
from tests.lab.processes import answers


def add_server(stack, server):
    """Start a web process, and return its port."""
    port, name = stack.lab.port(), f"api-{len(stack.apis) + 1}"
    command = platform_commands.api(stack.env, port, processes=1, name=name)
    if server == "asgi":
        line = f"-m uvicorn config.asgi:application --host {HOST} --port {port}"
        command = replace(command, argv=[sys.executable, *line.split()])
    process = stack.process(command, lambda _: answers(f"http://{HOST}:{port}/healthz"))
    stack.apis.append(process.start(wait=False))
    return port
