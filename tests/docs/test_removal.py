"""The manual's steps for removing Sekali, in a database that has been used."""

import os
import re
import shlex
import subprocess
import sys
from datetime import timedelta

import pytest
from django.contrib.auth.models import Group, Permission, User
from django.db import connection

from deploy.local import TREE
from operations import operation, testing
from operations.models import Attempt, AuditEntry, DeadLetter
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.dead_letters import groups
from operations.store.controls import audit
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow

SETTINGS = """
import os

SECRET_KEY = "test"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", *os.environ["APPS"].split()]
DATABASES = {"default": %r}
"""
LEFT = """
SELECT relname FROM pg_class WHERE relname ~ '^(operations|locks)_'
UNION ALL SELECT proname FROM pg_proc WHERE proname ~ '^(operations|locks)_'
UNION ALL SELECT name FROM django_migrations WHERE app IN ('operations', 'locks')
"""


def use_it(user):
    """Store what the earliest tables could not hold, such as rows without an owner."""

    @operation("shop.pay", atomic=False, max_retries=0, resource="a", concurrency=2, rate="9/h")
    def pay(claim, order: int) -> float:
        claim.call("charge", lambda _: order)
        return 1 / order

    for order, owner in ((0, None), (1, None), (2, user)):
        pay.using(key=f"order-{order}", owner=owner, scope="shop").enqueue(order)
    testing.drain(raise_errors=False)
    pay.using(run_after=timedelta(days=1)).enqueue(3)
    pay.schedule("daily", every=timedelta(days=1), arguments={"order": 4})
    groups.count_changes()
    runs.start("replay", LetterFilter(), audit.Author("ada", user.pk), "test")
    Attempt.objects.update(outcome="revoked")  # the first migration's constraint refuses this
    assert DeadLetter.objects.exists()
    assert AuditEntry.objects.exists()


def left_over():
    with connection.cursor() as cursor:
        cursor.execute(LEFT)
        return cursor.fetchall()


@pytest.mark.new_database
@pytest.mark.usefixtures("own_kinds", "database", "broker", "locks")
def test_nothing_of_sekali_is_left_but_its_groups(tmp_path):
    user = User.objects.create(username="ada")
    user.groups.add(Group.objects.get(name="operator"))
    use_it(user)
    assert left_over()
    names = ("NAME", "USER", "PASSWORD", "HOST", "PORT")
    database = {name: connection.settings_dict[name] for name in names}
    database["ENGINE"] = "django.db.backends.postgresql"
    (tmp_path / "leaving.py").write_text(SETTINGS % database)
    environment = os.environ | {
        "DJANGO_SETTINGS_MODULE": "leaving",
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(TREE)]),
        "APPS": "locks operations",
    }
    section = (TREE / "docs/deploy.md").read_text().partition("## Removing")[2]
    for line in re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1].splitlines():
        if line.startswith("# Remove both apps"):
            environment["APPS"] = ""
            continue
        command = [sys.executable, "-m", "django", *shlex.split(line)[2:], "--noinput"]
        done = subprocess.run(
            command,
            env=environment,
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE,
            check=False,
        )
        assert done.returncode == 0, done.stdout[-500:] + done.stderr[-3000:]
    assert left_over() == []
    assert not Permission.objects.filter(content_type__app_label__in=["operations", "locks"])
    assert list(user.groups.values_list("name", flat=True)) == ["operator"]
    with connection.cursor() as cursor:  # no foreign key of ours holds it any more
        cursor.execute("DELETE FROM auth_user_groups; DELETE FROM auth_user")
