"""The project of the incidents, with the tasks of the drills and an operator's terminal."""

import shlex
import shutil
from pathlib import Path

from django.db import connection

from operations.models import Operation
from tests.docs.pages import new_project
from tests.lab.waiting import wait_until

HERE = Path(__file__).parent
_WORKER = "-m celery -A mysite worker -l INFO --without-mingle --without-gossip"


class DrillProject:
    def __init__(self, lab, directory, database):
        self.project = new_project(lab, directory, database)
        self.path, self.env = self.project.path, self.project.env
        shutil.copytree(HERE.parent / "project", self.path, dirs_exist_ok=True)
        shutil.copy(HERE / "jobs" / "tasks.py", self.path / "shop")
        self.env |= {
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "C_FORCE_ROOT": "1",
            "REDIS_URL": lab.broker.url,
            "SEKALI_LOCKS_URL": lab.locks.url,
            "SEKALI_DISPATCH_INTERVAL": "0.2",
        }

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.project.__exit__(*error)

    def add_operations(self):
        shutil.copy(HERE / "jobs" / "operations.py", self.path / "shop")

    def replace(self, file, old, new):
        text = (self.path / file).read_text()
        assert old in text
        (self.path / file).write_text(text.replace(old, new))

    def worker(self, options="-P threads -c 4"):
        name = f"-n celery@app-{len(self.project.started)}"
        return self.project.start(f"{_WORKER} {name} {options}", ready=" ready.")

    def sekali_worker(self):
        return self.project.start("manage.py sekali_worker -c 1", ready="ready.")

    def do(self, code):
        return self.project.shell(f"from shop.tasks import *\n{code}").strip()

    def attempt(self, line, **words):
        """Type a command of the manual, with these values for its words in capitals."""
        arguments = [words.get(word, word) for word in shlex.split(line.removeprefix("python "))]
        return self.project.attempt(*arguments)

    def type(self, line, **words):
        done = self.attempt(line, **words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def switch(self, name, *, on):
        """Turn a fault of the tasks on or off."""
        (self.path / name).touch() if on else (self.path / name).unlink()

    def effects(self):
        """What the jobs have done. No transaction undoes that."""
        file = self.path / "effects"
        return file.read_text().splitlines() if file.exists() else []


def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        names = [column.name for column in cursor.description or ()]
        return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()] if names else []


def wait_for_calls(number, **conditions):
    wait_until(lambda: Operation.objects.filter(**conditions).count() == number, every=0.2)


def age_calls(minutes):
    """Pretend that the waiting calls were made so long ago."""
    query(f"""
        UPDATE operations_operation SET created_at = created_at - interval '{minutes} minutes',
            not_before = not_before - interval '{minutes} minutes',
            sent_at = sent_at - interval '{minutes} minutes'
        WHERE state = 'pending'
    """)
