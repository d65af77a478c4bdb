"""Only a new installation of the shop gets ``SEKALI_DEFAULTS``."""

import pytest

from deploy.local import TREE, make_up
from deploy.local.local_directory import LocalDirectory
from sekali.defaults import NEWEST


@pytest.mark.parametrize(("has_run", "expected"), [(False, NEWEST), (True, "")])
@pytest.mark.defaults("")
def test_make_up_keeps_the_defaults_of_its_first_run(tmp_path, monkeypatch, has_run, expected):
    def chosen():
        return make_up._environment(local, {}, {"sandbox": 1})["SEKALI_DEFAULTS"]

    local = LocalDirectory(tmp_path / ".local")
    if has_run:
        local.secret("django")
    assert [chosen(), chosen()] == [expected] * 2
    monkeypatch.setenv("SEKALI_DEFAULTS", "0.13")
    assert chosen() == "0.13"


def test_the_deploy_files_name_the_newest_release():
    assert f"\nSEKALI_DEFAULTS={NEWEST}\n" in (TREE / "deploy/new-installation.env").read_text()


def test_make_up_and_new_installations_use_all_celery_tasks(tmp_path, monkeypatch):
    monkeypatch.delenv("SHOP_TASKS", raising=False)
    env = make_up._environment(LocalDirectory(tmp_path / ".local"), {}, {"sandbox": 1})
    assert env["SHOP_TASKS"] == "all"
    assert "\nSHOP_TASKS=all\n" in (TREE / "deploy/new-installation.env").read_text()
