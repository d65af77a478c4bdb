"""Nothing crosses between attempts that run at the same time on the threads of one process."""

import pytest
from django.contrib.auth.models import Group

from operations.models import AttemptLog
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import start, store

pytestmark = pytest.mark.slow

PEOPLE = {"ann": ("de", "Europe/Berlin"), "bob": ("id", "Asia/Jakarta"), "cem": ("tr", "UTC")}
UNTOUCHED = {
    "log field": "",
    "language": "en-us",
    "time zone": "America/Chicago",
    "sentry tag": "",
    "session setting": "",
}


def start_worker(stack, **env):
    """The next attempts get the same three threads and connections."""
    options = ("--threads", "3", "--connections", "4")
    settings = "tests.operations.engine.pulling.neighbours.settings"
    start(stack, *options, DJANGO_SETTINGS_MODULE=settings, **env)


def crossings(kind):
    """Make three attempts at once, and return what reached one of them from another."""
    Group.objects.all().delete()
    rows = {
        name: store(kind, name=name, language=language, zone=zone, secret=f"secret-of-{name}")
        for name, (language, zone) in PEOPLE.items()
    }
    wait_until(lambda: all(row.get().finished_at for row in rows.values()))
    ended = {name: row.get() for name, row in rows.items()}
    assert [(row.state, row.attempts) for row in ended.values()] == [("done", 1)] * 3
    logs = AttemptLog.objects.filter(operation__in=ended.values())
    wait_until(lambda: sum(log.text.count(" knows ") for log in logs.all()) == 3)
    found = set()
    for name, row in ended.items():
        own = dict.fromkeys(UNTOUCHED, name)
        own["language"], own["time zone"] = PEOPLE[name]
        for expected, seen in ((UNTOUCHED, row.result["before"]), (own, row.result["during"])):
            found |= {what for what in expected if seen[what] != expected[what]}
        text = "".join(logs.filter(operation=row).values_list("text", flat=True))
        checks = {
            "rows": row.result["rows"] == [name],
            "stored log": text.count(" knows ") == text.count(f"{name} knows ") == 1,
            "personal value": "secret-of-" not in text,
        }
        found |= {what for what, is_apart in checks.items() if not is_apart}
    return found


def test_nothing_crosses_to_a_neighbour_or_to_the_next_attempt(stack):
    start_worker(stack)
    assert crossings("neighbours.atomic") == set()
    # Without a transaction, each row is committed at once.
    assert crossings("neighbours.loose") == {"rows"}
    assert crossings("neighbours.atomic") == set()


def test_everything_crosses_if_it_belongs_to_the_process(stack):
    start_worker(stack, SHARE_EVERYTHING="1")
    found = crossings("neighbours.loose") | crossings("neighbours.loose")
    assert found == {*UNTOUCHED, "rows", "stored log", "personal value"}
