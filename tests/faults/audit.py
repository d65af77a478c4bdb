"""Runs ``pytest --sekali-faults`` in a project, and reads what it prints."""

import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from tests.docs.pages import new_project


@dataclass
class Audit:
    exit_code: int
    output: str

    @property
    def ids(self):
        return re.findall(r"(?m)^    Id:\s+(\S+)$", self.output)

    @property
    def text(self):
        """The output without the breaks of long lines."""
        return re.sub(r"\n {4}", " ", self.output)


def example_project(lab, template, directory):
    """A copy of ``project``, with a database that has Sekali's tables."""
    lab.postgres.start()
    project = new_project(lab, directory, lab.postgres.create(directory.name, template))
    shutil.copytree(Path(__file__).parent / "project", project.path, dirs_exist_ok=True)
    return project


def run_pytest(project, *arguments, from_tree=True, **env):
    """:param from_tree: load the plugin by its module, since only the wheel has the entry point"""
    if from_tree:
        arguments = ("-p", "pytest_django.plugin", "-p", "sekali.pytest_plugin", *arguments)
        env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    done = project.attempt("-m", "pytest", "--disable-warnings", *arguments, **env)
    return Audit(done.returncode, done.stdout + done.stderr)
