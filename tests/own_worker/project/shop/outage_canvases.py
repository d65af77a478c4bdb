"""Canvases whose first tasks end during an outage, and whose next tasks need the database."""

from datetime import UTC, datetime, timedelta

from celery import chord, current_app, group, shared_task, signals
from django.contrib.auth.models import Group

from operations import DatabaseUnavailable
from shop.notes import note, wait_at
from shop.tasks import work


@shared_task(name="hold")
def hold(*, fails=False, gate="down"):
    note("held")
    wait_at(gate)
    if fails:
        raise KeyError("seat")


def _record(name):
    Group.objects.create(name=name)
    note("recorded", name)


record = shared_task(name="record")(_record)
record_once = shared_task(name="record_once", sekali={"unique": "all"})(_record)
record_atomically = shared_task(name="record_atomically", sekali={"atomic": True})(_record)
record_in_order = shared_task(
    name="record_in_order", sekali={"resource": "ledger", "order": "fifo"}
)(_record)

#: Each entry is due when beat starts, and then not for a day.
current_app.conf.beat_schedule = {
    name: {
        "task": name,
        "args": [name],
        "schedule": timedelta(days=1),
        "last_run_at": datetime.now(UTC) - timedelta(days=2),
    }
    for name in ("record", "record_once", "record_in_order")
}


@signals.after_task_publish.connect
def _note_tick(headers, **_):
    if headers.get("celery_beat_task"):
        note("tick", headers["task"])


def send():
    """Start seven calls of ``hold``, and return the names that must be recorded afterwards."""
    (hold.si() | record.si("link") | record.si("second link")).delay()
    (hold.si() | group(record.si("member"), record_atomically.si("atomic member"))).delay()
    chord([hold.si()], record.si("body").on_error(record.si("never"))).delay()
    chord([hold.si()], record_atomically.si("atomic body")).delay()
    chord([hold.si(fails=True)], record.si("never").on_error(record.si("chord's errback"))).delay()
    errbacks = [record.si("errback"), record_atomically.si("atomic errback")]
    hold.apply_async(kwargs={"fails": True}, link_error=errbacks)
    hold.apply_async(kwargs={"gate": "never"}, time_limit=15, link_error=record.si("timed out"))
    return [
        *("link", "second link", "member", "atomic member", "body", "atomic body"),
        *("chord's errback", "errback", "atomic errback", "timed out"),
    ]


def is_refused(name):
    try:
        work.delay(name)
    except DatabaseUnavailable:
        return True
    return False
