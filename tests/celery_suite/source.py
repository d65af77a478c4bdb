"""Fetches the tests of the installed version of Celery."""

import subprocess
import sys
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path


def celery_tests(parent):
    """A directory with Celery's ``t`` and its pytest settings. Later runs find it again.

    The package ``celery`` is left out, because it would hide the installed one.
    """
    release = version("celery")
    directory = parent / f"celery-{release}"
    if not directory.exists():
        with tempfile.TemporaryDirectory(dir=parent) as draft:
            pip = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", draft]
            only_source = ["--no-deps", "--no-binary=celery", "--no-build-isolation"]
            subprocess.run([*pip, *only_source, f"celery=={release}"], check=True)
            wanted = (f"{directory.name}/t/", f"{directory.name}/pyproject.toml")
            with tarfile.open(next(Path(draft).glob("*.tar.gz"))) as archive:
                members = [member for member in archive if member.name.startswith(wanted)]
                archive.extractall(draft, members, filter="data")
            Path(draft, directory.name).rename(directory)
    return directory
