"""Commands that write down who decided, in a container whose user has no name."""

import json

import pytest
from django.contrib.auth.models import User

from deploy.local import TREE
from locks import Lease
from operations.models import AuditEntry
from tests.lab.accepting import accept, backlog
from tests.lab.processes import Stack
from tests.operations.operators.dead_letters.dead import dead_letter
from tests.operations.operators.dead_letters.runs import start
from tests.operations.operators.requests.rows import failed

pytestmark = pytest.mark.release

#: The image runs as a number that is not in /etc/passwd, without USER and the like.
_RUN_ALL = """
import os
from contextlib import suppress
from django.core.management import call_command
from operations import Dependency
from operations.dependencies import BreakerPolicy

policy = BreakerPolicy(minimum=1)
down = Dependency("down", connect_timeout=1, total_timeout=1, failures=[OSError], breaker=policy)
with suppress(OSError), down.call():
    raise OSError

os.getuid = lambda: 10001
for name in ("LOGNAME", "USER", "LNAME", "USERNAME"):
    os.environ.pop(name, None)
for command in {commands}:
    call_command(*command)
"""


def test_every_command_finds_an_author(stack: Stack) -> None:
    stack.env["ADMIN_SECOND_FACTOR"] = "1"
    stack.env["SEKALI_DEPLOYMENT"] = "staging"
    stack.manage("migrate", "--verbosity", "0")
    User.objects.create(username="leaving")
    Lease("forgotten", ttl=60).acquire()
    letter, run = dead_letter(), start()
    backlog(1, "celery:shop.send")
    commands = [
        ["tokens", "issue", "leaving"],
        ["second_factor", "leaving"],
        ["erase_user", "leaving", "--reason=r"],
        ["sekali", "tasks", "pause", "scripted.local", "--reason=r"],
        ["sekali", "bulk-actions", "cancel", str(run.pk), "--reason=r"],
        ["sekali", "dead-letters", "discard", str(letter.pk), "--reason=r"],
        ["sekali", "calls", "cancel", str(accept(publish=False)), "--reason=r"],
        ["sekali", "calls", "bulk-cancel", "shop.*", "--reason=r"],
        ["leases", "--release=forgotten", "--reason=r"],
        ["sekali", "services", "close", "down", "--reason=r"],
        ["sekali", "requests", "checked", str(failed("payment").public_id), "--reason=r"],
        ["sekali_neutralize", "staging", "--reason=r"],
    ]
    assert {command[0] for command in commands} == _commands_with_an_author()
    already = set(AuditEntry.objects.values_list("pk", flat=True))
    output = stack.manage("shell", "--command", _RUN_ALL.format(commands=json.dumps(commands)))
    assert "Released forgotten" in output
    entries = AuditEntry.objects.exclude(pk__in=already)
    assert {entry.author_name for entry in entries} == {"command line: uid 10001"}
    # Cancelling calls has an entry for its run too, and so has the run that the last command ends.
    assert entries.count() == len(commands) + 2


def _commands_with_an_author() -> set[str]:
    names = ("author_of(", "add_author_arguments(", "login_name(", "getuser(")
    return {
        path.stem if folder == "commands" else "sekali"
        for folder in ("commands", "nouns")
        for path in TREE.glob(f"*/management/{folder}/*.py")
        if any(name in path.read_text() for name in names)
    }
