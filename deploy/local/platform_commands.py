"""The command line of each process of the platform."""

import os
import signal
import sys
from collections.abc import Mapping
from pathlib import Path

from deploy.local.command import Command
from deploy.local.ports import HOST
from deploy.local.servers.selection import RUNTIME_ROLE

_PYTHON = [sys.executable, "-u"]


def api(env: Mapping[str, str], port: int, *, processes: int = 2, name: str = "api") -> Command:
    """The HTTP API: a main process, and the processes that serve."""
    return _command(
        name,
        "api",
        env,
        *("manage.py", "serve", "--host", HOST, "--port", str(port)),
        *("--processes", str(processes)),
        stage=4,
    )


def worker(env: Mapping[str, str], name: str, *options: str) -> Command:
    """``celery worker``, for tasks and operations. ``options`` are added or replace its own."""
    return _command(
        name,
        "worker",
        env,
        *_module("celery", "-A", "config", "worker", "-n", f"{name}@%h"),
        *("--concurrency", "4", "--loglevel", "INFO", "--without-gossip", "--without-mingle"),
        *options,
        stage=2,
        grace_s=15,
    )


def beat(env: Mapping[str, str], schedule: Path) -> Command:
    """Celery beat. ``schedule`` is the file in which it stores its last runs."""
    return _command(
        "beat",
        "beat",
        env,
        *_module("celery", "-A", "config", "beat", "--schedule", str(schedule), "--pidfile="),
        stage=3,
    )


def dispatcher(env: Mapping[str, str], name: str = "dispatcher") -> Command:
    """A dispatcher. Several may run at the same time."""
    return _command(name, "dispatcher", env, "manage.py", "dispatch", stage=3)


def exporter(env: Mapping[str, str], port: int) -> Command:
    """The exporter of metrics."""
    arguments = ("manage.py", "exporter", "--host", HOST, "--port", str(port))
    return _command("exporter", "exporter", env, *arguments, stage=3)


def flower(env: Mapping[str, str], port: int) -> Command:
    """Flower. ``flowerconfig.py`` reads its password from ``FLOWER_BASIC_AUTH``.

    Its list of tasks needs events of the workers, and these reduce the throughput a lot. So
    Flower asks for events only if ``WORKER_EVENTS`` is set.
    """
    events = _is_on(env, "WORKER_EVENTS")
    return _command(
        "flower",
        "manage",
        env,
        *_module("celery", "-A", "config", "flower", f"--address={HOST}", f"--port={port}"),
        f"--enable_events={events}",
        stage=3,
    )


def sandbox(env: Mapping[str, str], port: int, ledger: Path) -> Command:
    """The sandbox, in place of Stripe and the supplier. ``ledger`` is its database file."""
    return _command(
        "sandbox",
        "manage",
        env,
        *_module("deploy.sandbox", "--host", HOST, "--port", str(port), "--db", str(ledger)),
        stage=1,
    )


def prepare_database(env: Mapping[str, str], tokens: Path, *, owner_url: str = "") -> Command:
    """Migrations and demo data. ``tokens`` is the file in which the demo tokens are stored.

    ``owner_url``: the database's URL for its owner, who gives rights to the runtime role. Empty:
    the URL in ``env`` is that of the owner.
    """
    module = _module("deploy.local.prepare_database", str(tokens))
    if owner_url:
        module = (*module, RUNTIME_ROLE)
        env = {**env, "DATABASE_URL": owner_url}
    return _command("database", "manage", env, *module, stage=3)


def manage(env: Mapping[str, str], *arguments: str) -> Command:
    """A command of ``manage.py``."""
    return _command(arguments[0], "manage", env, "manage.py", *arguments, stage=3)


def celery(env: Mapping[str, str], *arguments: str) -> Command:
    """A command of Celery's own command line, for this project."""
    module = _module("celery", "-A", "config", *arguments)
    return _command("celery", "manage", env, *module, stage=3)


def _is_on(env: Mapping[str, str], flag: str) -> bool:
    return env.get(flag, "").lower() in {"1", "true", "yes"}


def _module(name: str, *arguments: str) -> tuple[str, ...]:
    return ("-m", name, *arguments)


def _command(
    name: str,
    role: str,
    env: Mapping[str, str],
    *arguments: str,
    stage: int,
    grace_s: float = 10,
) -> Command:
    return Command(
        name=name,
        argv=[*_PYTHON, *arguments],
        env={**os.environ, **env, "SEKALI_ROLE": role},
        stop_signal=signal.SIGTERM,
        grace_s=grace_s,
        stage=stage,
    )
