"""The tutorial, block by block, in a new project."""

import re

import pytest

from tests.docs.pages import new_project, read, run_in_shell
from tests.docs.reader import Reader
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

#: In place of the task's sleep: the first attempt waits to be killed, and no other waits at all.
HANG_ONCE = "while __import__('os').path.exists('hang'): time.sleep(0.1)"
ADMIN = """
from django.test import Client

client = Client(HTTP_HOST="localhost")
client.force_login(User.objects.get())
print(client.get("/admin/operations/overview/").status_code)  # 200
page = client.get("/admin/operations/operation/?q=order-1", follow=True)
print("shop.tasks.total" in page.text)  # True
"""


def test_a_resent_post_a_killed_worker_and_two_replays(lab, postgres, broker, tmp_path):
    """A chord is repaired here too, because this project has a result backend."""
    page = read("tutorial").replace("time.sleep(20)", HANG_ONCE)
    create, build, kill, restart, replay = re.split(
        "Append each block|When it prints|With Celery's default|We have no courier", page
    )
    chord = read("../tests/docs/sequels/chord")
    break_chord, repair_chord = chord.split("Add the price")

    with Reader(new_project(lab, tmp_path, postgres.create("tutorial"))) as reader:

        def wait_for(expression):
            code = f"from mysite import app; print({expression})"
            wait_until(lambda: reader.shell(code) == "True\n", every=0.1)

        reader.act(create)
        reader.write(build + chord)
        (reader.project.path / "hang").touch()
        reader.act(build)
        wait_until(lambda: "Packing order 1" in reader.worker.output())
        reader.act(kill)
        (reader.project.path / "hang").unlink()
        reader.act(restart + break_chord)
        wait_for("DeadLetter.objects.count() == 2")
        reader.act(replay + repair_chord)
        wait_for("app.AsyncResult('order-1').result == 10")
        run_in_shell(reader.shell, ADMIN)

    for response in reader.responses[0]:
        assert "201 Created" in response
        assert '"id":1,' in response
    for text in ("shop.tasks.ship", "lost", "KeyError", "Added PostNL"):
        assert text in reader.printed
