"""The output of ``make`` on a fresh clone."""

import os
import shutil
import subprocess
from pathlib import Path

from deploy.local import TREE
from tests.lab.waiting import PATIENCE


def test_a_fresh_clone_says_that_it_installs_before_it_does(tmp_path: Path) -> None:
    """Pip is missing in this test, so the message must come before its start."""
    shutil.copy(TREE / "Makefile", tmp_path)
    shutil.copytree(TREE / "deploy/requirements", tmp_path / "deploy/requirements")
    outer = {"MAKEFLAGS", "MAKELEVEL", "MFLAGS"}
    done = subprocess.run(
        ["make", "PYTHON=true", "up"],
        cwd=tmp_path,
        env={name: value for name, value in os.environ.items() if name not in outer},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode != 0
    assert done.stdout.startswith("Installing"), done.stdout
    assert "HTTPS_PROXY" in done.stderr, "it does not say what may help"
