"""The app ``locks`` in another project, set up as its README says."""

import os
import re
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import locks as locks_app
from tests.lab.services import PostgresServer, ValkeyServer

pytestmark = pytest.mark.slow

HOME = Path(locks_app.__file__).parent
EXAMPLE = re.findall(r"```python\n(.*?)```", (HOME / "README.md").read_text(), re.DOTALL)[0]

_SETTINGS = """
import os
import dj_url

SECRET_KEY = "of another project"
INSTALLED_APPS = ["locks", "reports"]
DATABASES = {"default": dj_url.database(os.environ["DATABASE_URL"])}
SEKALI_LOCKS_URL = os.environ["LOCKS_URL"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = False
TIME_ZONE = "Asia/Jakarta"
"""
_URL = """
from urllib.parse import unquote, urlsplit

def database(url):
    parts = urlsplit(url)
    return {
        "ENGINE": "django.db.backends.postgresql", "NAME": parts.path[1:],
        "USER": unquote(parts.username), "PASSWORD": unquote(parts.password),
        "HOST": parts.hostname, "PORT": parts.port,
    }
"""
_MODELS = """
from django.db import models

class Report(models.Model):
    body = models.TextField(default="")
    fence = models.BigIntegerField(default=0)
"""

Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path, postgres: PostgresServer, locks: ValkeyServer) -> Iterator[Run]:
    """Runs commands of a project that contains only ``locks``: ``run("migrate")``."""
    for package in ("locks", "sekali"):
        shutil.copytree(HOME.parent / package, tmp_path / package)
    (tmp_path / "reports").mkdir()
    (tmp_path / "reports" / "__init__.py").touch()
    for name, text in {
        "project.py": _SETTINGS,
        "dj_url.py": _URL,
        "reports/models.py": _MODELS,
    }.items():
        (tmp_path / name).write_text(text)
    names = "PATH", "HOME", "TMPDIR"
    kept = {name: os.environ[name] for name in names if name in os.environ}
    env = {
        **kept,
        "PYTHONPATH": str(tmp_path),
        "DJANGO_SETTINGS_MODULE": "project",
        "DATABASE_URL": postgres.create("another_project"),
        "LOCKS_URL": locks.url,
    }

    def run(*arguments: str, **more: str) -> str:
        done = subprocess.run(
            [sys.executable, "-P", "-m", "django", *arguments],
            cwd=tmp_path,
            env={**env, **more},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    yield run
    postgres.drop("another_project")


_USE = """
import importlib.util
from celery import Celery
from reports.models import Report

assert importlib.util.find_spec("operations") is None, "not alone"
app, pages, text = Celery(), [1, 2], "the text"
operation, epoch = "4711", 3
Report.objects.create(pk=42)

{example}

written = Report.objects.get(pk=42)
assert written.body == text
assert written.fence > 0
build_report(7)
kept = Lease("report:43", ttl=60, owner="me")
assert kept.acquire()
for backend in ("valkey", "postgres"):
    with Lease("report:44", ttl=30, backend=backend) as lease:
        assert lease.fence > written.fence
print("all well")
"""


@pytest.mark.req("D3")
def test_the_example_in_the_readme_works_in_another_project(run: Run) -> None:
    """With both backends. An error of a system check would stop the commands."""
    run("migrate", "--run-syncdb")
    assert "all well" in run("shell", "-c", textwrap.dedent(_USE).format(example=EXAMPLE))
    assert "report:43" in run("leases")
    assert "Released report:43" in run("leases", "--release", "report:43", "--reason", "stuck")
