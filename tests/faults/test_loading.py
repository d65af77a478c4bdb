"""The wheel's entry point changes nothing without the flag, and works with old versions."""

import pytest

from tests.faults.audit import example_project, run_pytest
from tests.host.installation import empty_environment, from_wheel, install, run, wheel

pytestmark = pytest.mark.slow

UNTOUCHED = """
import sys

def test_nothing_is_imported_or_rewritten(pytestconfig):
    assert pytestconfig.getoption("sekali_faults") is False
    packages = {name.partition(".")[0] for name in sys.modules}
    assert packages & {"django", "celery", "operations", "locks"} == set()
    import operations
    assert operations.OWN and "@pytest_ar" not in vars(operations)
"""
AFTER_SETUP = """
import sys, django, pytest
from django.conf import settings

settings.configure(INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "operations", "locks"])
django.setup()
code = pytest.main(["-W", "error", "-p", "no:schemathesis", "test_it.py"])
assert "sekali.pytest_plugin" in sys.modules and "operations.testing.faults" not in sys.modules
sys.exit(code)
"""  # noqa: E501


def test_pytest_7_runs_as_without_sekali(tmp_path, tmp_path_factory):
    python = empty_environment(tmp_path / "environment")
    install(python, "pytest==7.3.2", "pluggy==1.0.0")
    install(python, "--no-deps", wheel(tmp_path_factory))
    (tmp_path / "test_it.py").write_text(UNTOUCHED)
    (tmp_path / "operations.py").write_text("OWN = True\nassert OWN")

    output = run(python, "-m", "pytest", "-W", "error", "test_it.py", cwd=tmp_path, env={})
    assert "plugins: sekali-" in output
    assert "1 passed in" in output


def test_pytest_can_start_after_django(tmp_path, tmp_path_factory):
    (tmp_path / "test_it.py").write_text("def test_it(): pass")
    python = from_wheel(tmp_path_factory)

    assert "1 passed in" in run(python, "-W", "error", "-c", AFTER_SETUP, cwd=tmp_path, env={})


@pytest.mark.release
def test_the_audit_works_with_pytest_7_and_other_mocks(lab, migrated_template, tmp_path_factory):
    directory = tmp_path_factory.mktemp("old_pytest")
    python = empty_environment(directory / "environment")
    versions = "pytest==7.3.2", "pluggy==1.0.0", "pytest-django==4.5.2", "Django<5.3"
    install(python, wheel(tmp_path_factory), *versions, "requests-mock", "respx", "Faker")
    project = example_project(lab, migrated_template, directory)
    project.python, project.env["PYTHONPATH"] = python, ""
    arguments = "--sekali-faults", "-p", "no:anyio", "check_libraries.py"
    audit = run_pytest(project, *arguments, from_tree=False)

    assert audit.ids == [
        "shop.tasks.ignore_status:lost:POST",
        "shop.tasks.post:repeated:POST",
        "shop.tasks.nightly:race:shop.Item",
    ], audit.output
    assert "Inconclusive" not in audit.output
