"""A repeat is recognized whichever release has stored its key, also by the previous release."""

import json
import sys
from pathlib import Path

import pytest

from deploy.local import TREE
from tests.host.installation import WHEEL, HostProject
from tests.upgrade.releases import COMMITS, PREVIOUS_VERSION, check_out

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parent / "keyed"


def requests(key):
    """A payment, the same one spelled otherwise, another one, an event and a failure."""
    bodies = '{"a": 1, "b": [2.5]}', '{"b": [25e-1], "a": 1.0}', '{"a": 2}'
    paid = (f"/pay:{key}:{body}" for body in bodies)
    return *paid, f'/event:none:{{"id": "{key}"}}', f"/fail:failed-{key}:{{}}"


FIRST = ["201", "repeat", "422", "201", "503"]
AGAIN = ["repeat", "repeat", "422", "repeat", "409"]


@pytest.fixture
def releases(lab, postgres, tmp_path, tmp_path_factory):
    """Return a function that gives the project on a release and on this tree, with one database."""

    def project(name, tree, database):
        (packages := tmp_path / name).mkdir()
        for package in WHEEL:
            (packages / package).symlink_to(tree / package)
        env = {"PYTHONPATH": f"{packages}:{PROJECT}", "DJANGO_SETTINGS_MODULE": "settings"}
        return HostProject(lab, sys.executable, packages, database, **env)

    def both(version):
        database = postgres.create(f"keyed_requests_{version.replace('.', '_')}")
        trees = {"old": check_out(COMMITS[version], tmp_path_factory), "new": TREE}
        return [project(name, tree, database) for name, tree in trees.items()]

    return both


def send(release, *sent, **env):
    return release.run(PROJECT / "send.py", *sent, **env).split()


def test_web_processes_of_the_previous_release_and_of_this_one_know_each_others_keys(releases):
    old, new = releases(PREVIOUS_VERSION)
    old.run("-m", "django", "migrate")
    assert send(old, *requests("before")) == FIRST

    new.run("-m", "django", "migrate")
    assert send(new, *requests("before"), *requests("new")) == AGAIN + FIRST
    assert send(old, *requests("new"), *requests("old")) == AGAIN + FIRST
    assert send(new, *requests("old")) == AGAIN


@pytest.mark.parametrize("defaults", ["0.17", pytest.param("", marks=pytest.mark.release)])
def test_the_keys_of_0_17_are_known(releases, defaults):
    """Without ``SEKALI_DEFAULTS``, 0.17.0 stores plain fingerprints."""
    old, new = releases("0.17.0")
    old.env["SEKALI_DEFAULTS"] = defaults
    old.run("-m", "django", "migrate")
    assert send(old, *requests("before")) == FIRST

    new.run("-m", "django", "migrate")
    assert send(new, *requests("before"), *requests("new")) == AGAIN + FIRST


@pytest.mark.in_ci("middleware-*")
@pytest.mark.parametrize("version", ["0.17.0", PREVIOUS_VERSION])
@pytest.mark.parametrize("env", [{}, {"SCHEMAS": "1"}], ids=["middleware", "schemas"])
def test_no_resend_of_a_tenant_or_an_api_key_runs_in_both_releases(releases, env, version):
    def ask(release, *clients_and_keys):
        views = "pay", "bill", "plain", "key", "service"
        sent = (f"/{view}:{each}" for each in clients_and_keys for view in views)
        return release.run(PROJECT / "tenants.py", *sent, **env).split()

    first, again = ["201", "202", "202", "201", "201"], ["repeat"] * 5
    old, new = releases(version)
    if version == "0.17.0":
        old.env["SEKALI_DEFAULTS"] = "0.17"
    old.run("-m", "django", "migrate")
    assert ask(old, "north:before") == first

    new.run("-m", "django", "migrate")
    assert ask(new, "north:before", "north:new") == again + first
    assert ask(new, "south:new") == ["201", "202", "202", "409", "409"]
    if version == PREVIOUS_VERSION:
        assert ask(old, "north:new", "north:old") == again + first
        assert ask(new, "north:old", "north:new") == again + again
        assert ask(new, "south:old")[3:] == ask(old, "south:new")[3:] == ["409", "409"]


def test_the_keys_of_0_10_are_known(releases):
    old, new = releases("0.10.0")
    old.run("-m", "django", "migrate")
    assert send(old, *requests("before")) == FIRST

    new.run("-m", "django", "migrate")
    unknown = json.loads(new.run("-m", "django", "sekali", "requests", "unknown", "--json"))
    assert [each["key"] for each in unknown] == ["failed-before"]
    assert send(new, *requests("before"), *requests("new")) == AGAIN + FIRST


@pytest.mark.release
def test_the_keys_of_0_15_are_known_without_a_user(releases):
    def export(release, token, *names):
        sent = (f"/export:{name * 11}:{{}}" for name in names)
        return release.run(PROJECT / "send.py", *sent, TOKEN=token).split()

    old, new = releases("0.15.0")
    old.run("-m", "django", "migrate")
    assert export(old, "north", "before") == ["201"]
    new.run("-m", "django", "migrate")
    assert export(new, "north", "before", "new") == ["repeat", "201"]
    # Credentials count only if the release that has stored the key knew of them.
    assert export(new, "south", "before", "new") == ["repeat", "409"]


@pytest.mark.release
@pytest.mark.parametrize("version", ["0.11.0", "0.12.0", "0.17.0", PREVIOUS_VERSION])
def test_a_second_click_gets_the_result_that_another_release_has_stored(releases, version):
    results = {"token": "/thanks", "field": "/thanks", "app": "/thanks", "script": "200"}
    if version != "0.11.0":
        results["page"] = "a-page"

    def submit(release, name):
        forms = (f"/{view}:{name}" for view in results)
        assert release.run(PROJECT / "submit.py", *forms).split() == [*results.values()]

    old, new = releases(version)
    old.run("-m", "django", "migrate")
    submit(old, "before")
    new.run("-m", "django", "migrate")
    submit(new, "before")
    if version == PREVIOUS_VERSION:
        submit(new, "new")
        submit(old, "new")
