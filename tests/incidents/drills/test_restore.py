"""Last night's dump is restored. Work that was open in it has succeeded since."""

import pytest
from django.db import connection

from operations.models import KindControl, Operation
from tests.docs.runbook import code_in, section
from tests.incidents.drills.site import query, wait_for_calls
from tests.lab.waiting import wait_until
from tests.purchases.backups import Dump
from tests.purchases.restored_server import _same_server_afterwards, use_server

__all__ = ["_same_server_afterwards"]

pytestmark = [pytest.mark.release, pytest.mark.new_database]

HOLD, LIST, CANCEL, RESUME = code_in(section("restore.md", "Act"), "shell")
OPEN = """
SELECT id, kind FROM operations_operation
WHERE state IN ('pending', 'running') AND NOT cancel_requested ORDER BY seq
"""

_BEFORE = """
from shop.operations import pay
export.delay(1)
pay.enqueue(2)
pay.enqueue(3)
"""
_WAITING = """
from celery import chord
from shop.operations import remind
charge.apply_async(["order-4"], link=mail.si("receipt"))
chord([capture.s(5)], mail.si("total").on_error(mail.si("failure"))).delay()
remind.enqueue(6)
mail.delay("wanted")
"""
#: No process of that night is alive.
_NEXT_MORNING = """
UPDATE operations_operation SET due_at = now() WHERE state = 'running';
UPDATE operations_node SET seen_at = now() - interval '8 hours';
DELETE FROM operations_heartbeat
"""
#: What has happened between the dump and the restore.
DONE_SINCE = {"export 1", "charge order-4", "capture 5", "remind 6"}


@pytest.fixture
def restored(site, lab, database, broker, locks, _same_server_afterwards):
    """The dump has a running call, waiting ones, a critical one, and operations that have begun."""
    site.add_operations()
    site.env |= {"SEKALI_DEPLOYMENT": "production", "SEKALI_BROKER_URL": locks.url}
    site.env |= {"SEKALI_LOST_MESSAGE_AGE": "1"}
    site.switch("stall", on=True)
    workers = site.worker(), site.sekali_worker()
    site.do(_BEFORE)
    wait_until(lambda: "export 1" in site.effects())
    wait_for_calls(2, waiting__isnull=False)
    for worker in workers:
        worker.kill()
    site.do(_WAITING)

    backup = Dump(lab)
    backup.begin(database)
    backup.back_up()
    try:
        use_server(backup.restore(""))
        about = connection.settings_dict
        for name in ("HOST", "PORT", "USER", "PASSWORD"):
            site.env[f"PG{name}"] = about[name]
        site.env["PGDATABASE"] = about["NAME"]
        query(_NEXT_MORNING)
        for server in (broker, locks):
            server.flush()
        for name in ("stall", "effects"):
            site.switch(name, on=False)
        yield site
    finally:
        backup.close()


def listed():
    """The ids of the open calls, by the last part of their kind."""
    found = {}
    for row in query(OPEN):
        found.setdefault(row["kind"].rpartition(".")[2], []).append(str(row["id"]))
    return found


def cancel(site, id):
    (row,) = query(f"SELECT kind, state FROM operations_operation WHERE id = '{id}'")
    options = " --state running" * (row["state"] == "running")
    options += " --operations" * (not row["kind"].startswith("celery:"))
    site.type(CANCEL.strip() + options, FIRST=id, SECOND=id)


def start_workers(site):
    site.worker()
    site.sekali_worker()


def test_nothing_runs_twice_after_the_steps_of_the_page(restored):
    restored.type(HOLD)
    assert KindControl.objects.get(kind="shop.pay.compensate").paused
    calls = listed()
    assert calls.keys() == {"export", "pay", "charge", "capture", "remind", "mail"}
    printed = "".join(restored.type(line.strip()) for line in LIST.strip().splitlines())
    assert all(id in printed for ids in calls.values() for id in ids)
    assert "order-4" in printed
    for name in ("export", "pay", "charge", "capture", "remind"):
        cancel(restored, calls[name][0])

    start_workers(restored)
    restored.do("capture.delay('new')")
    wait_for_calls(0, state="running")
    wait_until(lambda: len(listed()["mail"]) == 2)  # the pause holds the chord's errback too
    assert not restored.effects()

    restored.type(RESUME)
    wait_for_calls(1, finished_at=None)
    assert listed() == {"pay": calls["pay"][1:]}
    assert sorted(restored.effects()) == ["capture new", "mail failure", "mail wanted", "refund"]


def test_a_compensation_stays_held_by_a_pause_of_its_own(restored):
    restored.type(HOLD)
    cancel(restored, listed()["pay"][0])
    restored.type("manage.py sekali tasks pause shop.pay.compensate --reason Refunded")
    start_workers(restored)
    restored.type(RESUME)
    wait_until(lambda: "compensate" in listed())
    restored.do("from shop.operations import remind; remind.enqueue(7)")
    wait_until(lambda: "remind 7" in restored.effects())
    assert Operation.objects.get(kind="shop.pay.compensate").epoch is None


def test_without_those_steps_all_of_it_runs_again(restored):
    start_workers(restored)
    wait_until(lambda: set(restored.effects()) >= DONE_SINCE)


def test_a_pause_of_all_would_spare_the_critical_task(restored):
    restored.type(HOLD.replace('"*"', "--all"))
    start_workers(restored)
    wait_until(lambda: restored.effects() == ["capture 5"])
