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


def is_collected(scene):
    started = scene["outputs"]["start"].get("json")
    return isinstance(started, list) and any(run["collected"] for run in started)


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
        if release == "old":
            env["SEKALI_DEFAULTS"] = "0.17"
        project = HostProject(lab, sys.executable, packages, database, REDIS_URL=broker.url, **env)
        return json.loads(project.run(PROJECT / "selections.py", *steps).splitlines()[-1])

    before, after = run("old", "migrate", "fill", "play"), run("new", "migrate", "play")
    for line, old in before.items():
        new, examples = after[line], str(old["outputs"]["preview"])
        if is_collected(old) and not is_collected(new):
            # 0.17.0's command lists the calls itself if it skips some. The same calls must run.
            assert "bulk-run-again" in line
            del old["outputs"]["start"]["json"]
            new["runs"] = old["runs"]
        found = differences(old["outputs"], new["outputs"], examples)
        # The changelog says that a cancel counts the dead calls that it leaves.
        allowed = ("preview.json.dead", "0") if "bulk-cancel" in line else None
        assert [each for each in found if each[:2] != allowed] == [], line
        assert (new["runs"], new["calls"]) == (old["runs"], old["calls"]), line
    runs = [each for scene in before.values() for each in scene["runs"]]
    assert {each["stored"][0] for each in runs if each["items"]} == ACTIONS
    assert {scene["outputs"]["start"]["exit"] for scene in before.values()} == {0, 1}

    assert [each["stored"][1] for each in run("old", "begin")] == ["running"] * 8
    for each in run("new", "finish"):
        waiting, in_progress, succeeded, failed, _ = each["counts"]
        assert (each["stored"][1], waiting, in_progress, failed) == ("done", 0, 0, 0), each
        assert succeeded, each
