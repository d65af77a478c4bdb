"""One script of commands and REST calls does the same in the previous release and in this one.

It compares exit codes, statuses, JSON and rows. New members and columns are no difference.
"""

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from deploy.local import TREE
from tests.host.installation import WHEEL, HostProject
from tests.lab.services import ROLE
from tests.upgrade.comparison import PROJECT, differences
from tests.upgrade.releases import PREVIOUS, check_out

pytestmark = pytest.mark.slow


#: The start of a scene's first line, what may differ in that scene, and the reason in the words of
#: ``CHANGELOG.md``. What differs is written as "step: path", and matched as a pattern.
DIFFERENCES = [
    ("sekali tasks list", r"unserved queues\.action$", "no longer follow a changed route"),
]


def test_a_changed_or_missing_member_is_a_difference_and_a_new_one_is_not():
    old = {"ready": 50, "rows": [{"state": "done"}], "at": "2026-01-01T10:00:00Z", "gone": 1}
    new = {"ready": 0, "rows": [{"state": "dead", "more": 1}], "at": "2026-01-02T11:00:00Z"}
    assert {path for path, *_ in differences(old, new, "")} == {"ready", "rows.state", "gone"}


def test_the_changelog_gives_the_reason_of_each_difference():
    page = " ".join((TREE / "CHANGELOG.md").read_text().split())
    assert [reason for *_, reason in DIFFERENCES if reason not in page] == []


@pytest.fixture
def may_copy_databases(postgres):
    postgres.create("old")  # and with it the role
    with postgres.connect() as server:
        server.execute(f"ALTER ROLE {ROLE} CREATEDB")
        yield
        server.execute(f"ALTER ROLE {ROLE} NOCREATEDB")


@pytest.mark.release
@pytest.mark.usefixtures("may_copy_databases")
def test_only_the_listed_results_differ(lab, postgres, broker, tmp_path, tmp_path_factory):
    def project(name, tree, database, number):
        (packages := tmp_path / name).mkdir()
        for package in WHEEL:
            (packages / package).symlink_to(tree / package)
        env = {"PYTHONPATH": f"{packages}:{PROJECT}", "DJANGO_SETTINGS_MODULE": "settings"}
        redis = re.sub(r"/\d*$", f"/{number}", broker.url)
        return HostProject(lab, sys.executable, packages, database, REDIS_URL=redis, **env)

    def play(project):
        project.run(PROJECT / "play.py", ids, "results")
        return [json.loads(line) for line in (project.path / "results").read_text().splitlines()]

    old = project("old", check_out(PREVIOUS, tmp_path_factory), postgres.url_of("old"), 3)
    ids = old.run("-c", "import django; django.setup(); import fill").splitlines()[-1]
    new = project("new", TREE, postgres.create("new", "old"), 4)
    with ThreadPoolExecutor() as threads:
        before, after = threads.map(play, (old, new))

    known = {*json.loads(ids).values()}
    found = {
        (scene, f"{step}: {path}"): values
        for (scene, step, was), (*_, now) in zip(before, after, strict=True)
        for path, *values in differences(was, now, known)
    }
    listed = {
        (start, pattern): [
            (scene, what)
            for scene, what in found
            if scene.startswith(start) and re.search(pattern, what)
        ]
        for start, pattern, _ in DIFFERENCES
    }
    unlisted = sorted(found.keys() - {each for matches in listed.values() for each in matches})
    assert not unlisted, "\n".join(f"{each}: {' -> '.join(found[each])}" for each in unlisted)
    assert [entry for entry, matches in listed.items() if not matches] == []
