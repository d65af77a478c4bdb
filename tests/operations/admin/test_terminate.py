"""Terminating an operation on its worker. ``tests/incidents`` has that of a task."""

import pytest
from django.core.management import CommandError, call_command
from django.db.models.functions import Now

from operations import operation
from operations.engine.broker import selection
from operations.models import Operation
from operations.operators.tasks import terminating
from tests.lab.accepting import accept
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.engine.pulling.threaded.helpers import start


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--threads", "4")], ids=["processes", "threads"])
def test_it_stops_and_is_not_tried_again(stack, own_kinds, monkeypatch, options):
    monkeypatch.setattr(terminating, "REPLY_TIME", PATIENCE)
    monkeypatch.setitem(selection.application().conf, "worker_enable_remote_control", True)
    start(stack, *options, processes=1, WORKER_REMOTE_CONTROL="1")
    id = accept(script=[f"sleep:{PATIENCE}"])
    wait_until(Operation.objects.filter(pk=id, state="running").exists)
    call_command("sekali", "calls", "terminate", str(id), "--reason=It hangs")
    row = wait_until(Operation.objects.filter(pk=id, state="cancelled").first)
    assert [attempt.outcome for attempt in row.history.all()] == ["revoked"]


@pytest.mark.parametrize(
    ("options", "has_control", "why"),
    [({"batch": 2}, True, "takes batches"), ({}, False, "no remote control"), ({}, True, "")],
)
def test_it_is_offered_only_where_it_works(
    db, chief, broker, own_kinds, monkeypatch, options, has_control, why
):
    @operation(**options)
    def store(numbers: list[int]) -> None: ...

    monkeypatch.setattr(terminating, "REPLY_TIME", 0.01)
    monkeypatch.setitem(selection.application().conf, "worker_enable_remote_control", has_control)
    id = store.enqueue(1 if options else [1]).id
    Operation.objects.update(state="running", epoch=1, claimed_by="sekali@a/1#2", started_at=Now())
    page = chief.get(f"/admin/operations/operation/{id}/change/").text
    assert (f"{id}/terminate/" in page) == (not why)
    if why:
        assert why in page
        with pytest.raises(CommandError, match=f"{why}.*restart sekali@a"):
            call_command("sekali", "calls", "terminate", str(id), "--reason=It hangs")
        assert not Operation.objects.get().cancel_requested
