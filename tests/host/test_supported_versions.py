"""The main guarantees hold on the oldest versions that the README names."""

import os

import pytest

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.servers.conda_forge import ensure_installed
from deploy.local.servers.server_files import ServerFiles
from tests.host.installation import empty_environment, install, run

pytestmark = pytest.mark.slow

#: How the versions start. ``make lock`` pins the libraries in ``deploy/requirements/oldest.txt``.
OLDEST = {
    "postgresql": "15",
    "django": "5.2",
    "djangorestframework": "3.15",
    "celery": "5.6",
    "redis": "5",
}
FOLDERS = ("tests/contract", "tests/operations/http/idempotency")
#: The tests to repeat. ``test_project_worker.py`` kills a child of a real worker.
#: That environment has no Playwright.
TESTS = {
    "quick": (
        "--suite=quick",
        *FOLDERS,
        "tests/operations/celery/main/test_project_worker.py",
        "tests/operations/celery/caller/test_statement_statistics.py",
        "tests/operations/celery/caller/test_stored_errbacks.py",
        "tests/sekali/test_private_names.py",
    ),
    "slow": ("--suite=slow", "--suite=release", "--ignore-glob=*_in_a_browser.py", *FOLDERS),
}
SHOW_VERSIONS = """
import importlib.metadata
from tests.lab.services import Lab

for each in importlib.metadata.distributions():
    print(each.name.lower(), each.version)
lab = Lab()
lab.postgres.start()
with lab.postgres.connect() as session:
    print("postgresql", session.info.server_version // 10_000)
lab.close()
"""


def old_servers(postgresql):
    """The variables with which the lab takes this PostgreSQL, and the system's Redis."""
    files = ServerFiles(LocalDirectory(TREE / ".local"))
    prefix = files.data(f"postgresql-{postgresql}") / "programs"
    ensure_installed(prefix, [f"postgresql {postgresql}.*"])
    return {"SERVERS": "system", "PATH": f"{prefix / 'bin'}{os.pathsep}{os.environ['PATH']}"}


@pytest.mark.in_ci("quick")
@pytest.mark.timeout(3600)  # this one test runs hundreds of others
@pytest.mark.parametrize("suite", ["quick", "slow"])
def test_the_main_guarantees_hold(suite, tmp_path):
    python = empty_environment(tmp_path / "environment")
    install(python, "--require-hashes", "--no-deps", "-r", TREE / "deploy/requirements/oldest.txt")
    env = {key: os.environ[key] for key in os.environ.keys() & {"PATH", "HOME", "CI"}}
    env |= old_servers(OLDEST["postgresql"])

    shown = run(python, "-c", SHOW_VERSIONS, cwd=TREE, env=env)
    found = dict(map(str.split, shown.splitlines()))
    for part, start in OLDEST.items():
        assert f"{found[part]}.".startswith(f"{start}."), part

    options = ("-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'runs'}")
    options += ("-W", "ignore:'_UnionGenericAlias'")  # from drf-spectacular before 0.30
    run(python, *options, *TESTS[suite], cwd=TREE, env=env)
