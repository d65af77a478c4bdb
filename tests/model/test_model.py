import json
import os
import sys

import pytest

from deploy.local import TREE
from tests.host.installation import HostProject
from tests.model import stories
from tests.upgrade.releases import COMMITS, check_out

pytestmark = pytest.mark.slow

STORIES = [name for name in vars(stories) if not name.startswith("_")]
#: Texts in the model's source, and how a program for 0.6.0 writes them.
IN_0_6 = {
    "tests.model": "model_for_0_6",
    "operations.store import": "operations import",
    "operations.store.waiting": "operations.states",
    "operations.store.": "operations.",
    "operations.running.": "operations.",
    "operations.definitions": "operations.kinds",
    ', sekali={"rerun_lost": True}': "",
}


@pytest.fixture
def violations(lab, postgres, broker, migrated_template, tmp_path):
    """Runs the model. Packages in ``tmp_path`` take the place of this tree's."""
    database = postgres.create("model", migrated_template)
    env = {"DJANGO_SETTINGS_MODULE": "tests.model.settings", "REDIS_URL": broker.url}
    project = HostProject(lab, sys.executable, tmp_path, database, PYTHONPATH=str(TREE), **env)

    def run(*names, model="tests.model"):
        return json.loads(project.run("-m", model, *names).splitlines()[-1])

    return run


def require_none(found):
    assert not found, "\n\n".join(f"{name}: {text}" for name, text in found.items())


def test_the_stories_and_a_few_random_runs(violations):
    require_none(violations(*STORIES, *(f"{seed}:120" for seed in range(3))))


@pytest.mark.release
@pytest.mark.parametrize("part", range(4))
def test_many_random_runs(violations, part):
    first = int(os.environ.get("CHAOS_SEED") or 100) + 25 * part
    require_none(violations(*(f"{seed}:250" for seed in range(first, first + 25))))


@pytest.mark.release
def test_release_0_6_breaks_each_rule(violations, tmp_path, tmp_path_factory):
    """The negative control."""
    release = check_out(COMMITS["0.6.0"], tmp_path_factory)
    for package in ("operations", "locks", "sekali"):
        (tmp_path / package).symlink_to(release / package)
    (model := tmp_path / IN_0_6["tests.model"]).mkdir()
    for file in (TREE / "tests" / "model").glob("*.py"):
        source = file.read_text()
        for new, old in IN_0_6.items():
            source = source.replace(new, old)
        (model / file.name).write_text(source)
    found = violations(*STORIES, model=model.name)
    assert {name: text.partition(":")[0] for name, text in found.items()} == {
        "the_only_worker_with_the_task_is_off": "waiting kills nothing",
        "a_busy_worker_holds_each_message": "waiting kills nothing",
        "a_worker_cannot_reach_the_database": "the backlog stays in its queue",
        "another_service_runs_the_task": "a call runs once",
        "a_commit_stalls": "a call runs once",
        "an_insert_arrives_late": "a call runs once",
        "a_message_returns_after_its_row_was_pruned": "a call runs once",
        "new_connections_are_refused": "a live worker keeps its claims",
        "claims_stall_again_and_again": "a live worker keeps its claims",
        "a_polling_task_loses_three_workers": "waiting kills nothing",
        "a_chord_ends_in_an_outage_and_its_worker_dies": "a body runs once",
        "a_worker_dies_between_a_body_and_its_marker": "a body runs once",
    }
