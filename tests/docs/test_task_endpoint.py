"""The how-to of a task behind an endpoint, block by block, in a new project."""

import json
import re
import shlex

import psycopg
import pytest

from deploy.local.ports import HOST
from tests.docs.pages import new_project, read
from tests.docs.test_tutorial import Reader
from tests.host.installation import run
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

SUPERUSER = "User.objects.create_superuser('admin', password='password')"
QUICK_HASHER = 'PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]'
UNFINISHED = """
SELECT FROM operations_operation WHERE state <> 'done'
UNION ALL SELECT FROM locks_invalidation
"""


class Builder(Reader):
    """Also starts the page's servers, and sends each request until its call has ended."""

    def __init__(self, project):
        super().__init__(project)
        self.calls = []

    def run_command(self, line):
        project = self.project
        match shlex.split(line):
            case ["python", "manage.py", "createsuperuser"]:
                project.append("mysite/settings.py", QUICK_HASHER)
                project.shell(SUPERUSER)
            case ["python", "manage.py", "runserver", port]:
                project.start(f"manage.py runserver --noreload {port}", url=f"http://{HOST}:{port}")
            case ["python", "-m", "http.server", *_, port]:
                project.start(line.removeprefix("python "), url=f"http://{HOST}:{port}")
            case ["mkdir" | "echo", *_]:
                run("sh", "-c", line, cwd=project.path)
            case ["curl", *arguments]:
                self.calls += [wait_until(lambda: self.ended(arguments)) for _ in range(2)]
            case ["pytest", *arguments]:
                return project.run("-m", "pytest", "-p", "no:schemathesis", *arguments)
            case _:
                return super().run_command(line)
        return ""

    def ended(self, arguments):
        call = json.loads(run("curl", "--silent", *arguments, env=self.project.env))
        return call["state"] not in ("pending", "running") and call


def test_from_startproject_to_a_replay_a_log_line_and_a_test(lab, postgres, broker, tmp_path):
    ports = {"8000": lab.port(), "8010": lab.port()}
    page = re.sub("8000|8010", lambda port: str(ports[port[0]]), read("how-to/task-endpoint"))
    until_replay, after_replay = page.replace("\\\n", "").split("The task has invalidated")
    database = postgres.create("task_endpoint")
    postgres.create("test_task_endpoint")  # empty, so pytest-django migrates it
    with (
        Builder(new_project(lab, tmp_path, database)) as reader,
        psycopg.connect(database, autocommit=True) as session,
    ):
        reader.follow(until_replay)
        wait_until(lambda: not session.execute(UNFINISHED).rowcount, every=0.25)
        reader.follow(after_replay)
        log = reader.project.started[0].output().splitlines()

    assert [call["state"] for call in reader.calls] == ["done", "done", "dead", "dead"]
    assert [call["result"] for call in reader.calls[:2]] == [12, 12]
    (line,) = (json.loads(line) for line in log if "The stock of pen is 12." in line)
    assert (line["request_id"], line["operation_id"]) == ("my-first-request", reader.calls[0]["id"])
    assert "1 passed" in reader.printed
