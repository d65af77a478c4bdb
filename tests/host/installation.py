"""A project in an environment that has Sekali installed, but not this tree."""

import fcntl
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from urllib.parse import urlsplit

from deploy.local import TREE
from deploy.local.command import Command
from tests.lab import timeouts
from tests.lab.process import Process
from tests.lab.processes import answers
from tests.lab.waiting import PATIENCE

#: The packages in the wheel.
WHEEL = ("sekali", "operations", "locks")
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet")


def run(*arguments, **options):
    done = subprocess.run(arguments, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def commands(*lines):
    """Code for ``HostProject.shell`` that runs these commands with only one start of Django."""
    return f"""
import importlib, django.core.management
for arguments in {[shlex.split(line) for line in lines]!r}:
    importlib.invalidate_caches()  # an earlier one may have written migrations
    django.core.management.execute_from_command_line(["manage.py", *arguments])
"""


def built_once(tmp_path_factory, name, build):
    """A directory that ``build(directory)`` fills once for all processes of this test run."""
    base = tmp_path_factory.getbasetemp()
    directory = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / f"shared-{name}"
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "built").exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            build(directory)
            (directory / "built").touch()
    return directory


def copy_source(directory):
    source = directory / "source"
    for folder in (*WHEEL, "docs"):
        shutil.copytree(
            TREE / folder, source / folder, symlinks=True, ignore=shutil.ignore_patterns("*.pyc")
        )
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(TREE / name, source)
    return source


def wheel(tmp_path_factory):
    def build(directory):
        source = copy_source(directory)
        run(*PIP, "wheel", "--no-deps", "--no-build-isolation", "-w", directory, source)

    return next(built_once(tmp_path_factory, "wheel", build).glob("*.whl"))


def git_url(directory):
    source = copy_source(directory)
    for command in (
        "init",
        "add .",
        "-c user.name=test -c user.email=test@shop.test commit -m all",
    ):
        run("git", *command.split(), cwd=source)
    return f"git+{source.as_uri()}"


def from_wheel(tmp_path_factory):
    """The Python of a shared environment: the wheel, and the packages that these tests run with."""

    def build(directory):
        python = empty_environment(directory)
        code = "import sysconfig; print(sysconfig.get_path('purelib'))"
        shared = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})"
        Path(run(python, "-c", code).strip(), "shared.pth").write_text(shared)
        options = ("--no-deps", "--no-index", "--no-compile")
        run(*PIP, f"--python={python}", "install", *options, wheel(tmp_path_factory))

    return built_once(tmp_path_factory, "environment", build) / "bin" / "python"


def empty_environment(directory):
    """Return its Python."""
    run(sys.executable, "-m", "venv", "--without-pip", directory)
    return directory / "bin" / "python"


def install(python, *arguments):
    uv = (sys.executable, "-m", "uv")
    run(*uv, "pip", "install", f"--python={python}", *arguments, cwd=python.parent)


class HostProject:
    """Runs a project's commands with only the time-outs and defaults of the test run."""

    def __init__(self, lab, python, path, database_url, **env):
        database = urlsplit(database_url)
        self.lab, self.python, self.path, self.started = lab, python, path, []
        kept = ("PATH", "HOME", "TMPDIR", "COVERAGE_")
        self.env = {
            **{name: value for name, value in os.environ.items() if name.startswith(kept)},
            "PYTHONHASHSEED": "0",  # sets have the same order in every process
            **{
                f"SEKALI_{name.removeprefix('SEKALI_')}": os.environ[name]
                for name in timeouts.GENEROUS.keys() & os.environ.keys()
            },
            "PGDATABASE": database.path[1:],
            "PGUSER": database.username,
            "PGPASSWORD": database.password,
            "PGHOST": database.hostname,
            "PGPORT": str(database.port),
            **env,
        }

    def append(self, name, text):
        (self.path / name).parent.mkdir(exist_ok=True)
        with (self.path / name).open("a") as file:
            file.write(f"{text}\n")

    def attempt(self, *arguments, **env):
        """Run Python to its end, and return the completed process. ``env`` applies to it alone."""
        argv = [str(self.python), "-u", *map(str, arguments)]
        command = Command(name="python", argv=argv, env=self.env | env, cwd=self.path)
        return self.lab.launcher.run(command, 5 * PATIENCE)

    def run(self, *arguments, **env):
        """Like ``attempt()``, but the program must succeed. Return its output."""
        done = self.attempt(*arguments, **env)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def manage(self, *arguments):
        return self.run("manage.py", *arguments)

    def shell(self, code):
        return self.manage("shell", "-v0", "-c", code)

    def start(self, arguments, *, ready="", url=""):
        """Start a process; return when it has logged ``ready``, or responds at ``url``."""
        name = f"process-{len(self.started)}"
        argv = [str(self.python), "-u", *arguments.split()]
        process = Process(
            self.lab.launcher,
            Command(name=name, argv=argv, env=self.env, cwd=self.path),
            self.path / f"{name}.log",
            lambda process: answers(url) if url else ready in process.output(),
        )
        self.started.append(process)
        return process.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.started:
            process.discard()
