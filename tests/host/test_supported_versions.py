"""The main guarantees hold on the oldest and on the newest versions that the README names."""

import os

import pytest

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.servers.conda_forge import ensure_installed
from deploy.local.servers.server_files import ServerFiles
from tests.host.installation import empty_environment, install, run

pytestmark = pytest.mark.slow

#: How the versions start. ``make lock`` pins the libraries of each in ``deploy/requirements``.
VERSIONS = {
    "oldest": {
        "python": "3.11",
        "postgresql": "15",
        "django": "5.2",
        "djangorestframework": "3.15",
        "celery": "5.6",
        "redis": "5",
    },
    "newest": {"python": "3.14", "postgresql": "18", "django": "6.1", "celery": "5.7"},
}
FOLDERS = ("tests/contract", "tests/operations/http/idempotency")
#: The tests to repeat. ``test_project_worker.py`` kills a child of a real worker.
#: These environments have no Playwright.
TESTS = {
    "quick": (
        "--suite=quick",
        *FOLDERS,
        "tests/operations/celery/tasks/test_project_worker.py",
        "tests/sekali/test_private_names.py",
    ),
    "slow": ("--suite=slow", "--suite=release", "--ignore-glob=*_in_a_browser.py", *FOLDERS),
}
SHOW_VERSIONS = """
import importlib.metadata, platform
from tests.lab.services import Lab

print("python", platform.python_version())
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


@pytest.mark.in_ci("quick-oldest")
@pytest.mark.timeout(3600)  # this one test runs hundreds of others
@pytest.mark.parametrize("name", VERSIONS)
@pytest.mark.parametrize("suite", ["quick", "slow"])
def test_the_main_guarantees_hold(name, suite, tmp_path):
    versions = VERSIONS[name]
    python = empty_environment(tmp_path / "environment", versions["python"])
    install(python, "--require-hashes", "--no-deps", "-r", TREE / f"deploy/requirements/{name}.txt")
    env = {key: os.environ[key] for key in os.environ.keys() & {"PATH", "HOME", "CI"}}
    if name == "oldest":
        env |= old_servers(versions["postgresql"])

    shown = run(python, "-c", SHOW_VERSIONS, cwd=TREE, env=env)
    found = dict(map(str.split, shown.splitlines()))
    for part, start in versions.items():
        assert f"{found[part]}.".startswith(f"{start}."), part

    options = ("-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'runs'}")
    run(python, *options, *TESTS[suite], cwd=TREE, env=env)
