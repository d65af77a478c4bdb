"""The same task module with and without ``make_durable()``."""

import json
from collections import Counter

import pytest

from tests.lab.durable import shop_project
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

SCENARIO = "from shop.scenario import main; main()"


@pytest.fixture
def make_project(lab, postgres, broker, migrated_template, tmp_path):
    def make(side, **env):
        (tmp_path / side).mkdir()
        database = postgres.create(f"tasks_on_{side}", migrated_template)
        return shop_project(lab, tmp_path / side, database, REDIS_URL=broker.url, **env)

    return make


def events(project):
    """What each task saw, and how often."""
    return Counter((project.path / "events").read_text().splitlines())


def has_settled(project):
    names = Counter(json.loads(line)[1] for line in events(project).elements())
    return names["task_prerun"] == names["task_postrun"]


def test_eager_mode_and_apply_are_the_same_on_sqlite(make_project):
    calls = """
from celery import chord
from shop.tasks import always_down, count_down, double
results = double.delay(1), double.apply([2]), count_down.delay(2), always_down.delay()
results += (double.s(1) | double.s()).delay(), chord([double.s(1)], double.s()).delay()
print([(each.state, each.result) for each in results], double(3))
"""
    plain = make_project("celery", EAGER_ON_SQLITE="1")
    durable = make_project("sekali", EAGER_ON_SQLITE="1", DURABLE="1")
    assert "('SUCCESS', [2, 2])" in (expected := plain.shell(calls))
    assert durable.shell(calls) == expected
    assert events(durable) == events(plain)


@pytest.mark.release
def test_effects_hooks_signals_retries_and_results_are_the_same(make_project):
    with (
        make_project("celery", C_FORCE_ROOT="1") as plain,
        make_project("sekali", DURABLE="1", C_FORCE_ROOT="1") as durable,
    ):
        worker = "-m celery -A shop:app worker -c 2 -Q celery,reports -l INFO --without-mingle"
        theirs = plain.start(worker, ready="ready")
        expected = json.loads(plain.shell(SCENARIO))
        wait_until(lambda: has_settled(plain))
        assert expected["rows"] == ["a", "b", "told"]
        assert expected["count_down"][:3] == ["SUCCESS", True, "6"]

        theirs.terminate()
        ours = durable.start(worker, ready="ready")
        assert json.loads(durable.shell(SCENARIO)) == expected
        wait_until(lambda: has_settled(durable))
        assert events(durable) == events(plain)

        killed = "from shop.tasks import dies_once; print(dies_once.delay().get(timeout=100))"
        assert durable.shell(killed).strip() == "0"  # it ran again, and used up no retry
        assert (durable.path / "died").exists()

        assert "DuplicateTaskName" not in ours.output()

        listed = durable.manage("sekali", "tasks", "describe")
        assert "shop.tasks.routed: durable, queue reports" in listed
        assert "shop.late.found_late: durable" in listed
        assert "celery:shop.late.found_late" in durable.manage("sekali", "tasks", "list")
