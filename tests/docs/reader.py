"""Follows a page of the manual as a reader would, block by block."""

import shlex
from contextlib import ExitStack
from functools import cached_property, partial

from deploy.local.ports import HOST
from tests.docs.pages import blocks, on_test_servers, open_shell, run_in_shell
from tests.host.installation import commands, run

QUICK_SETTINGS = """
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
SEKALI_UNDO_TIME = 0.1
"""


class Reader(ExitStack):
    """The fixtures stand in for pip and createdb. All commands share one shell, to save time."""

    def __init__(self, project):
        super().__init__()
        self.project = self.enter_context(project)
        self.host = f"{HOST}:{project.lab.port()}"
        self.printed, self.responses = "", []

    @cached_property
    def shell(self):
        return self.enter_context(open_shell(self.project))

    def blocks(self, text):
        return blocks(on_test_servers(text, self.project).replace("localhost:8000", self.host))

    def write(self, text):
        for _, file, code in self.blocks(text):
            if file:
                self.project.append(file, code)

    def act(self, text):
        """Run each block that is not a file. Those in Python share their variables."""
        for language, file, code in self.blocks(text):
            if file or language in ("html", "ini", "text"):
                continue
            if language == "python":
                run_in_shell(partial(self.shell, session=hash(text)), code)
            elif language == "diff":
                self.fix(*(line[1:] for line in code.splitlines()))
            elif "curl" in code:
                self.send_twice(code)
            else:
                for line in code.splitlines():
                    self.run_command(line)

    def fix(self, old, new):
        """Change a line of the project, and restart the worker that was started last."""
        (path,) = (path for path in self.project.path.glob("*/*.py") if old in path.read_text())
        path.write_text(path.read_text().replace(old, new))
        assert self.worker.terminate() == 0
        self.start_worker(self.worker_command)

    def send_twice(self, script):
        first, repeat = (
            run("sh", "-ec", script, env=self.project.env, cwd=self.project.path) for _ in range(2)
        )
        assert "Idempotent-Replayed" not in first
        assert "Idempotent-Replayed: true" in repeat, first + repeat
        self.responses.append((first, repeat))

    def start_worker(self, command):
        self.worker_command = command
        self.worker = self.project.start(command, ready="ready.")

    def run_command(self, line):
        match shlex.split(line):
            case ["django-admin", *arguments]:
                self.project.run("-m", "django", *arguments)
                self.project.append("mysite/settings.py", QUICK_SETTINGS)
            case ["python", "manage.py", "startapp", name]:
                self.project.manage("startapp", name)
            case ["python", "manage.py", "createsuperuser"]:
                self.shell("User.objects.create_superuser('admin', password='password')")
            case ["python", "manage.py", "runserver"]:
                command = f"manage.py runserver --noreload {self.host}"
                self.project.start(command, url=f"http://{self.host}")
            case ["python", "manage.py", *arguments]:
                self.printed += self.shell(commands(shlex.join(arguments)))
            case ["celery", *_]:
                self.start_worker(f"-m {line}")
            case ["kill", *_]:
                run("sh", "-c", line, cwd=self.project.path)
                self.worker.discard()
            case [program, *_]:
                assert program in ("python3", ".", "pip", "createdb"), line
