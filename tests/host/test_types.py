"""What a user's type checker makes of the installed wheel, with the stubs of celery-types."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from deploy.local import TREE
from deploy.local.servers.conda_forge import ensure_installed
from tests.host.installation import from_wheel, install

pytestmark = pytest.mark.release


def pyright(project, python):
    """Return its findings. Node runs it directly, since its wrapper would look for updates."""
    prefix = TREE / ".local" / "pyright"
    ensure_installed(prefix, ["pyright ==1.1.408"])
    script = next(prefix.glob("lib/python*/site-packages/pyright/dist/index.js"))
    command = [prefix / "bin" / "node", script, "--outputjson", "--pythonpath", python]
    done = subprocess.run(command, cwd=project, env={}, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)["generalDiagnostics"]


def test_pyright_finds_the_planted_errors_and_nothing_else(tmp_path, tmp_path_factory):
    python, stubs = from_wheel(tmp_path_factory), tmp_path / "stubs"
    install(python, "--target", stubs, "--no-deps", "-r", TREE / "deploy/requirements/stubs.txt")
    project = shutil.copytree(Path(__file__).with_name("typed_project"), tmp_path / "project")
    (project / "pyrightconfig.json").write_text(json.dumps({"stubPath": str(stubs)}))
    planted = {
        ("mistakes.py", number, rule)
        for number, line in enumerate((project / "mistakes.py").read_text().splitlines(), 1)
        for rule in re.findall(r"# (report\w+)", line)
    }

    found = {
        (Path(each["file"]).name, each["range"]["start"]["line"] + 1, each.get("rule")): each
        for each in pyright(project, python)
    }

    assert planted
    unexpected = [f"{place}: {found[place]['message']}" for place in found.keys() - planted]
    assert not unexpected, "\n".join(sorted(unexpected))
    assert planted - found.keys() == set()
