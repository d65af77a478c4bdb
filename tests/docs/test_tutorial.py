"""The tutorial, block by block, in a new project."""

import shlex
from contextlib import ExitStack

import pytest

from tests.docs.pages import blocks, new_project, on_test_servers, open_shell, read, run_in_shell
from tests.host.installation import commands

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


@pytest.mark.full
def test_from_startproject_to_a_replayed_dead_letter(lab, postgres, broker, tmp_path):
    with new_project(lab, tmp_path, postgres.create("tutorial")) as project, ExitStack() as opened:
        printed, shell = "", None
        for language, file, code in blocks(on_test_servers(read("tutorial"), project)):
            if file:
                project.append(file, code)
            elif language == "python":
                shell = shell or opened.enter_context(open_shell(project))
                run_in_shell(shell, code)
            elif language == "diff":
                path = project.path / "shop" / "operations.py"
                old, new = (line[1:] for line in code.splitlines())
                path.write_text(path.read_text().replace(old, new))
                assert project.started[-1].terminate() == 0  # as --reload does, at a known moment
                project.start(WORKER, ready="ready.")
            else:
                for line in code.splitlines():
                    printed += run_command(project, shell, line)
        assert "KeyError" in printed
        assert "Added PostNL" in printed
        run_in_shell(shell, AT_THE_END)


def run_command(project, shell, line):
    """The fixtures stand in for pip and createdb, and AT_THE_END for the browser."""
    match shlex.split(line):
        case ["django-admin", *arguments]:
            return project.run("-m", "django", *arguments)
        case ["python", "manage.py", "sekali_worker", "--reload"]:
            project.start(WORKER, ready="ready.")
        case ["python", "manage.py", name, *rest] if name not in ("createsuperuser", "runserver"):
            if shell:
                return shell(commands(shlex.join([name, *rest])))
            return project.manage(name, *rest)
    return ""
