"""Starts the project and its workers, and reads what they leave behind."""

import json
import shutil
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import psycopg

from tests.docs.pages import new_project
from tests.lab.waiting import wait_until
from tests.own_worker.project.shop.notes import read_notes

_CALLS = "SELECT kind, state FROM operations_operation WHERE kind LIKE 'celery:%'"


class OwnWorkerShop(ExitStack):
    """A copy of ``project``. Leaving it kills its processes."""

    def __init__(self, lab, directory, database, **env):
        super().__init__()
        directory.mkdir()
        self.database = database
        self.project = self.enter_context(new_project(lab, directory, database))
        self.path, self.env = self.project.path, self.project.env
        shutil.copytree(Path(__file__).parent / "project", self.path, dirs_exist_ok=True)
        (self.path / "notes").touch()
        self.env |= {
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "C_FORCE_ROOT": "1",
            "BROKER_URL": lab.broker.url,
            # Results have a server of their own, which outlives a wiped broker.
            "REDIS_URL": lab.locks.url,
            **env,
        }

    def worker(self, options="", *, name="shop", **env):
        """Start ``celery worker``. ``env`` applies to it alone."""
        line = f"-m celery -A mysite worker -l INFO -n {name}@test --without-mingle {options}"
        self.project.env = self.env | env
        try:
            return self.project.start(line, ready=" ready.")
        finally:
            self.project.env = self.env

    def python(self, *arguments, **env):
        """Run a program of the project, and return its output."""
        return self.project.run(*arguments, **env)

    def evaluate(self, module, expression, **env):
        """The value of an expression among the names of one of the project's modules."""
        code = (
            f"import django, json; django.setup(); from {module} import *; "
            f"print(json.dumps({expression}))"
        )
        return json.loads(self.python("-c", code, **env).splitlines()[-1])

    def notes(self, subject):
        return [rest for first, *rest in read_notes(self.path) if first == subject]

    def counted_notes(self):
        """All notes but those with a process id, and how often each was made."""
        notes = read_notes(self.path)
        return Counter(json.dumps(each) for each in notes if each[0] not in ("start", "end"))

    def open(self, gate):
        (self.path / f"{gate}.open").touch()

    def stored_calls(self):
        """How many calls the store has, by task name and state."""
        with psycopg.connect(self.database) as session:
            rows = session.execute(_CALLS)
            return Counter((kind.removeprefix("celery:"), state) for kind, state in rows)

    def open_calls(self):
        return [call for call in self.stored_calls() if call[1] in ("pending", "running")]

    def wait_until_settled(self):
        wait_until(lambda: not self.open_calls(), message="some calls stay open", every=0.2)

    def logs(self):
        return "\n".join(f"{one.name}:\n{one.output()[-6000:]}" for one in self.project.started)
