"""Which errors in an app's modules stop the project."""

import sys
from types import SimpleNamespace

import pytest
from django.apps import AppConfig

from operations.operators.diagnostics import checks
from sekali import discovery

pytestmark = pytest.mark.slow

MISSING = "import a_missing_library\n"
OURS = "from operations import operation\n"


@pytest.fixture
def discover(tmp_path, monkeypatch):
    def run(name, files, folder="project"):
        for file, text in {"__init__.py": "", **files}.items():
            path = tmp_path / folder / "an_app" / file
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        monkeypatch.syspath_prepend(tmp_path / folder)
        configs = [AppConfig.create("an_app")]
        monkeypatch.setattr(discovery, "apps", SimpleNamespace(get_app_configs=lambda: configs))
        monkeypatch.setattr(discovery, "skipped", {})
        discovery.discover(name, optional=name == "tasks")
        return discovery.skipped

    yield run
    for module in [name for name in sys.modules if name.startswith("an_app")]:
        del sys.modules[module]


@pytest.mark.parametrize(
    ("name", "folder", "text", "error"),
    [
        ("tasks", "project", MISSING, "ModuleNotFoundError"),
        ("tasks", "site-packages", "raise RuntimeError", "RuntimeError"),
        ("operations", "site-packages", MISSING, "ModuleNotFoundError"),
    ],
)
def test_a_module_that_has_nothing_to_do_with_sekali_is_skipped(
    discover, name, folder, text, error
):
    assert discover(name, {f"{name}.py": text}, folder)[f"an_app.{name}"].startswith(error)


def test_a_worker_logs_each_skipped_module_with_its_error(discover, caplog):
    discover("tasks", {"tasks.py": MISSING})
    checks.log_skipped_modules()
    (record,) = (record for record in caplog.records if record.levelname == "WARNING")
    assert (record.msg, record.skipped) == ("module_skipped", "an_app.tasks")
    assert record.reason == "ModuleNotFoundError: No module named 'a_missing_library'"


@pytest.mark.parametrize(
    ("name", "folder", "files"),
    [
        ("operations", "project", {"operations.py": MISSING}),
        ("operations", "site-packages", {"operations.py": MISSING + OURS}),
        ("tasks", "project", {"tasks.py": MISSING + OURS}),
        ("tasks", "project", {"tasks.py": "import an_app.jobs", "jobs.py": MISSING + OURS}),
        ("tasks", "project", {"tasks.py": "import an_app.jobs", "jobs.py": OURS + "def"}),
        ("tasks", "project", {"tasks/__init__.py": MISSING, "tasks/mail.py": OURS}),
    ],
)
def test_an_error_in_the_projects_operations_is_raised(discover, name, folder, files):
    with pytest.raises((ModuleNotFoundError, SyntaxError)):
        discover(name, files, folder)
