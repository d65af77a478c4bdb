"""Bulk actions select what they did in the previous release, and finish the runs that it began."""

import json
import sys

import pytest

from deploy.local import TREE
from tests.host.installation import WHEEL, HostProject
from tests.upgrade.comparison import PROJECT, differences
from tests.upgrade.releases import PREVIOUS, check_out

pytestmark = pytest.mark.release
ACTIONS = {"cancel", "run_again", "replay", "discard"}


def test_selections_and_runs_are_those_of_the_previous_release(
    lab, postgres, broker, tmp_path, tmp_path_factory
):
    database = postgres.create("selections")
    trees = {"old": check_out(PREVIOUS, tmp_path_factory), "new": TREE}
    for release, tree in trees.items():
        (tmp_path / release).mkdir()
        for package in WHEEL:
            (tmp_path / release / package).symlink_to(tree / package)

    def run(release, *steps):
        packages = tmp_path / release
        env = {"PYTHONPATH": f"{packages}:{PROJECT}", "DJANGO_SETTINGS_MODULE": "settings"}
        project = HostProject(lab, sys.executable, packages, database, REDIS_URL=broker.url, **env)
        return json.loads(project.run(PROJECT / "selections.py", *steps).splitlines()[-1])

    before, after = run("old", "migrate", "fill", "play"), run("new", "migrate", "play")
    for line, old in before.items():
        new, examples = after[line], str(old["outputs"]["preview"])
        preview = old["outputs"]["preview"].get("json")
        if isinstance(preview, dict) and "warnings" in preview:  # the changelog removes this one
            preview["warnings"] = [
                each for each in preview["warnings"] if not each.startswith("A replay skips what")
            ]
        assert list(differences(old["outputs"], new["outputs"], examples)) == [], line
        assert (new["runs"], new["calls"]) == (old["runs"], old["calls"]), line
    runs = [each for scene in before.values() for each in scene["runs"]]
    assert {each["stored"][0] for each in runs if each["items"]} == ACTIONS
    assert {scene["outputs"]["start"]["exit"] for scene in before.values()} == {0, 1}

    assert [each["stored"][1] for each in run("old", "begin")] == ["running"] * 8
    for each in run("new", "finish"):
        waiting, in_progress, succeeded, failed, _ = each["counts"]
        assert (each["stored"][1], waiting, in_progress, failed) == ("done", 0, 0, 0), each
        assert succeeded, each
