"""``make up``: run the whole platform on this machine until Ctrl-C, SIGTERM or SIGHUP."""

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from typing import Any, NoReturn

import httpx

from deploy import proxy
from deploy.local import TREE, platform_commands, run_info
from deploy.local.command import Command
from deploy.local.local_directory import LocalDirectory
from deploy.local.ports import HOST, Ports
from deploy.local.run_lock import announce, run_lock
from deploy.local.servers.selection import select_servers
from deploy.local.servers.server_files import ServerFiles
from deploy.local.supervision import Program, kill_leftovers, stop_with_parent, supervising

_PORTS = {"api": 8000, "gunicorn": 18000, "sandbox": 8010, "flower": 5555, "exporter": 9808}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m deploy.local.make_up", description=__doc__)
    parser.add_argument("--follow-parent", action="store_true", help="stop when the parent exits")
    if parser.parse_args().follow_parent:
        stop_with_parent()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    # Only this user may read the tokens, ledgers and logs.
    os.umask(0o077)
    try:
        local = LocalDirectory(TREE / ".local")
        with run_lock(local, if_running=_show_other_run):
            if kill_leftovers(local):
                _say("Stopped processes left by an earlier run.")
            _run(local)
    except KeyboardInterrupt:
        _say("Stopped.")
    except (RuntimeError, OSError) as error:
        sys.exit(f"Cannot run Sekali: {error}")


def _run(local: LocalDirectory) -> None:
    began = time.monotonic()
    servers = select_servers(local, Ports())
    ports = {name: Ports().take(port) for name, port in _PORTS.items()}
    env = _environment(local, servers.urls, ports)
    platform = _platform(local, env, ports)
    flower = Program(
        platform_commands.flower(env, ports["flower"]),
        partial(_responds, ports["flower"], "/healthcheck"),
    )
    with supervising(local, env, [*servers.programs, *platform, flower]) as supervisor:
        try:
            _say("Starting the servers ...")
            supervisor.start(servers.programs)
            servers.create_database()
            _say("Migrating the database ...")
            _run_once(
                local,
                platform_commands.prepare_database(env, local.demo, owner_url=servers.owner_url),
            )
            _say("Starting the API, the workers and Flower ...")
            supervisor.start(platform)
            _register_webhook(env, ports)
            # Flower looks for workers when it starts.
            supervisor.start([flower])

            screen = run_info.publish(local, env, ports, servers.owner_url)
            announce(local, "running", screen)
            _say(f"Sekali is ready after {time.monotonic() - began:.1f} s.\n{screen}")
            while True:
                for name in supervisor.restarted():
                    _say(f"{name} exited and was restarted; see {local.log(name)}")
                supervisor.watch(0.5)
        finally:
            announce(local, "ending")
            _say("Stopping ...")


def _environment(
    local: LocalDirectory, urls: Mapping[str, str], ports: Mapping[str, int]
) -> dict[str, str]:
    sandbox = f"http://{HOST}:{ports['sandbox']}"
    env = {
        "LOG_FORMAT": "text",
        "SECRET_KEY": local.secret("django"),
        "CORS_ORIGINS": "http://localhost:3000,http://127.0.0.1:3000",
        "FLOWER_BASIC_AUTH": f"admin:{local.secret('flower')[:16]}",
        # Safe here: only this user knows the broker's password.
        "WORKER_REMOTE_CONTROL": "1",
        "WORKER_EVENTS": "1",
        "SUPPLIER_URL": f"{sandbox}/supplier",
        # Stored calls stay ours when the broker gets another port in the next run.
        "SEKALI_DEPLOYMENT": "make-up",
        **os.environ,
        **urls,
        "DJANGO_SETTINGS_MODULE": "config.settings",
    }
    # A proxy cannot reach what runs here.
    no_proxy = f"{env.get('no_proxy') or env.get('NO_PROXY', '')},localhost,{HOST}".strip(",")
    env |= {"no_proxy": no_proxy, "NO_PROXY": no_proxy}
    # With an API key in the environment the platform calls Stripe itself.
    if not env.get("STRIPE_API_KEY"):
        env["STRIPE_API_KEY"] = "sk_test_sandbox"
        env.setdefault("STOREFRONT", "1")
        env.setdefault("STRIPE_API_BASE", f"{sandbox}/gateway")
        env.setdefault("STRIPE_WEBHOOK_SECRETS", "whsec_sandbox")
    return env


def _platform(
    local: LocalDirectory, env: Mapping[str, str], ports: Mapping[str, int]
) -> list[Program]:
    nginx = proxy.local_command(
        str(ServerFiles(local).program("nginx")),
        local.path / "nginx",
        ports["api"],
        ports["gunicorn"],
    )
    purchases = ("--queues=sekali.op.purchases.purchase", "--pool=threads", "--concurrency=50")
    return [
        Program(
            platform_commands.sandbox(env, ports["sandbox"], local.path / "sandbox.sqlite3"),
            partial(_responds, ports["sandbox"], "/healthz"),
        ),
        Program(platform_commands.worker(env, "celery"), ready_line="ready."),
        # Purchases mostly wait for Stripe, so threads suit them.
        Program(platform_commands.worker(env, "purchases", *purchases), ready_line="ready."),
        # For the periodic Celery tasks of EXTRA_APPS.
        Program(platform_commands.beat(env, local.path / "beat")),
        Program(
            platform_commands.exporter(env, ports["exporter"]),
            partial(_responds, ports["exporter"], "/healthz"),
        ),
        Program(
            platform_commands.api(env, ports["gunicorn"]),
            partial(_responds, ports["gunicorn"], "/readyz"),
        ),
        Program(Command("nginx", nginx, {}, stage=4), partial(_responds, ports["api"], "/healthz")),
    ]


def _register_webhook(env: Mapping[str, str], ports: Mapping[str, int]) -> None:
    """Tell the sandbox where to send Stripe's events. The API's port can differ in each run."""
    gateway = f"http://{HOST}:{ports['sandbox']}/gateway"
    secret = env.get("STRIPE_WEBHOOK_SECRETS", "").split(",")[0].strip()
    if not secret or env.get("STRIPE_API_BASE") != gateway:
        return
    webhook = {"url": f"http://{HOST}:{ports['api']}/api/v1/stripe/events", "secret": secret}
    try:
        httpx.put(
            f"{gateway}/webhook", json=webhook, timeout=60, trust_env=False
        ).raise_for_status()
    except httpx.HTTPError as error:
        raise RuntimeError(f"the sandbox did not register the webhook: {error}") from error


def _run_once(local: LocalDirectory, command: Command) -> None:
    log = local.log(command.name)
    with log.open("w") as output:
        code = subprocess.call(
            command.argv,
            env=command.env,
            cwd=command.cwd,
            stdout=output,
            stderr=output,
            preexec_fn=stop_with_parent,
        )
    if code:
        *details, reason = log.read_text(errors="replace").strip().split("\n")
        _say("\n".join(details[-20:]))
        raise RuntimeError(f"{reason.strip()} (see {log})")


def _responds(port: int, path: str) -> bool:
    try:
        with closing(HTTPConnection(HOST, port, timeout=5)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status == 200
    except OSError, HTTPException:
        return False


def _show_other_run(state: Mapping[str, Any]) -> NoReturn:
    print(f"Sekali is already running in this checkout (process {state['pid']}).")
    print(state["addresses"] or "It is still starting.")
    sys.exit()


def _interrupt(*_: object) -> NoReturn:
    # make passes these signals on, so they can arrive twice. Only a second Ctrl-C means "kill".
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    raise KeyboardInterrupt


def _say(text: str) -> None:
    with suppress(OSError):  # The terminal may be gone.
        print(text, flush=True)


if __name__ == "__main__":
    main()
