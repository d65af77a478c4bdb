"""``dumpdata``, ``flush`` and ``loaddata``."""

import pytest
from django.core.management import call_command
from django.db import connection

from operations import BadPayload, operation, testing
from operations.models import Attempt, LetterGroup, Operation
from operations.operators.dead_letters import groups

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@pytest.mark.parametrize("is_counted", [False, True])
def test_new_operations_follow_the_loaded_ones(database, tmp_path, is_counted):
    ran = []

    @operation("t.ordered", resource="r", order="fifo", on_dead="continue", atomic=False)
    def ordered(claim, name: str):
        claim.step("run", ran.append, name)
        if name == "dead":
            raise BadPayload

    for name in ("done", "dead"):
        ordered.enqueue(name)
    testing.drain(raise_errors=False)
    ordered.enqueue("loaded")
    if is_counted:
        groups.count_changes()
    before = list(Operation.objects.order_by("seq").values_list("id", "seq", "state"))

    call_command("dumpdata", "operations", output=tmp_path / "dump.json", verbosity=0)
    call_command("flush", interactive=False, verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("SELECT setval('operations_epoch', 1, false)")  # as in another database
    call_command("loaddata", tmp_path / "dump.json", verbosity=0)

    assert list(Operation.objects.order_by("seq").values_list("id", "seq", "state")) == before
    ordered.enqueue("new")
    testing.drain()
    assert ran == ["done", "dead", "loaded", "new"]
    for model, column in ((Operation, "seq"), (Attempt, "epoch")):
        numbers = list(model.objects.order_by("id").values_list(column, flat=True))
        assert numbers == sorted(set(numbers))
    groups.count_changes()
    assert list(LetterGroup.objects.values_list("open", "total")) == [(1, 1)]
