"""The earlier releases, from this repository's history."""

from pathlib import Path

from deploy.local import TREE
from tests.host.installation import WHEEL, built_once, run

COMMITS = {
    "0.1.0": "d5691fe",
    "0.2.0": "2fe9b33",
    "0.3.0": "71df2b6",
    "0.4.0": "92d160e",
    "0.5.0": "19dd0b3",
    "0.6.0": "e14e25d",
    "0.7.0": "b17c8f7",
    "0.8.0": "91e4cc3",
    "0.9.0": "b689e6f5",
    "0.10.0": "f2ec4162",
    "0.11.0": "df199d44",
    "0.12.0": "a19d5326",
    "0.13.0": "870d69b8",
    "0.14.0": "230ea81d",
    "0.15.0": "1560829b",
    "0.16.0": "b84e9cdf",
    "0.17.0": "f46fc2ce",
    "0.18.0": "f5594585",
    "0.19.0": "66ed868b",
}
OLDEST, *BETWEEN, PREVIOUS = COMMITS.values()
*_, PREVIOUS_VERSION = COMMITS
#: Apps that were written for them.
APPS = Path(__file__).parent / "released"


def check_out(commit, tmp_path_factory):
    """Its files, which tests share with their bytecode."""

    def export(directory):
        run("git", "archive", "--output", directory / "release.tar", commit, cwd=TREE)
        run("tar", "xf", "release.tar", cwd=directory)

    return built_once(tmp_path_factory, commit, export)


def previous_release(tmp_path, tmp_path_factory, commit=PREVIOUS):
    """The environment in which a process of the shop imports that release."""
    (packages := tmp_path / "previous").mkdir()
    for name in WHEEL:
        (packages / name).symlink_to(check_out(commit, tmp_path_factory) / name)
    return {"PYTHONPATH": str(packages)}
