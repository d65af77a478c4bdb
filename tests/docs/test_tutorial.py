"""The tutorials, block by block, in a new project."""

import shlex
from contextlib import ExitStack

import pytest

from tests.docs.pages import blocks, new_project, on_test_servers, open_shell, read, run_in_shell
from tests.host.installation import commands

pytestmark = pytest.mark.slow

WORKER = "manage.py sekali_worker --concurrency 1"
AT_THE_END = """
from django.contrib.auth.models import User
from django.test import Client
from shop.models import Shipment
from shop.operations import ship

print(ship.using(key="order-3").enqueue(3, "NL").wait(timeout=60))  # PostNL on attempt 1
print(sorted(Shipment.objects.values_list("order_id", flat=True)))  # [1, 2, 3]
client = Client(HTTP_HOST="localhost")
client.force_login(User.objects.create_superuser("admin"))
print(client.get("/admin/operations/overview/").status_code)  # 200
"""
SEARCH = """
from django.contrib.auth.models import User
from django.test import Client

client = Client(HTTP_HOST="localhost")
client.force_login(User.objects.create_superuser("admin"))
page = client.get("/admin/operations/operation/?q=order-1", follow=True)
print("shop.tasks.total" in page.text)  # True
"""


class Reader(ExitStack):
    """Follows a tutorial. The fixtures stand in for pip and createdb."""

    def __init__(self, project):
        super().__init__()
        self.project = self.enter_context(project)
        self.printed, self.shell = "", None

    def follow(self, text):
        for language, file, code in blocks(on_test_servers(text, self.project)):
            if file:
                self.project.append(file, code)
                self.last_file = self.project.path / file
            elif language == "python":
                self.shell = self.shell or self.enter_context(open_shell(self.project))
                run_in_shell(self.shell, code)
            elif language == "diff":
                old, new = (line[1:] for line in code.splitlines())
                self.last_file.write_text(self.last_file.read_text().replace(old, new))
                assert self.project.started[-1].terminate() == 0
                self.start_worker(self.worker)
            else:
                self.printed += "".join(map(self.run_command, code.splitlines()))

    def start_worker(self, line):
        for earlier in self.project.started:
            earlier.discard()
        self.worker = line
        self.project.start(line, ready="ready.")

    def run_command(self, line):
        match shlex.split(line):
            case ["django-admin", *arguments]:
                return self.project.run("-m", "django", *arguments)
            case ["python", "manage.py", "sekali_worker", "--reload"]:
                self.start_worker(WORKER)  # the test restarts it, at a known moment
            case ["celery", *_]:
                self.start_worker(f"-m {line}")
            case ["python", "manage.py", name, *rest] if name not in (
                "createsuperuser",
                "runserver",
            ):
                if self.shell:
                    return self.shell(commands(shlex.join([name, *rest])))
                return self.project.manage(name, *rest)
        return ""


@pytest.fixture
def reader(lab, postgres, broker, tmp_path):
    with Reader(new_project(lab, tmp_path, postgres.create("tutorial"))) as reader:
        yield reader


def test_from_startproject_to_a_replayed_dead_letter(reader):
    reader.follow(read("tutorial"))
    assert "KeyError" in reader.printed
    assert "Added PostNL" in reader.printed
    run_in_shell(reader.shell, AT_THE_END)


def test_from_a_killed_worker_to_a_repaired_chord(reader):
    until_it_runs = (
        "while 'exporting' not in pathlib.Path('process-0.log').read_text(): time.sleep(0.1)"
    )
    reader.follow(read("celery-tutorial").replace("time.sleep(5)", until_it_runs))
    for text in ("shop.tasks.export", "lost", "KeyError"):
        assert text in reader.printed
    run_in_shell(reader.shell, SEARCH)
