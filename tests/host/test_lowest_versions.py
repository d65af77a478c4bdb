"""The lower bounds of the wheel are true. ``test_host_project`` also runs a project on them."""

import pytest

from tests.host.installation import empty_environment, install, run, wheel
from tests.host.package_metadata import OPTIONAL, PROJECT

pytestmark = pytest.mark.slow

REQUIREMENTS = [*PROJECT["dependencies"], *OPTIONAL]
IMPORT_EVERYTHING = """
import importlib, pkgutil, django
from django.conf import settings
contrib = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
settings.configure(INSTALLED_APPS=[*contrib, "operations", "locks"], SECRET_KEY="test")
django.setup()
for name in ("operations", "locks"):
    for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
        print(importlib.import_module(module.name).__name__)
"""


def test_each_dependency_has_a_lower_bound():
    assert [each for each in REQUIREMENTS if ">=" not in each] == []


@pytest.mark.release
def test_every_module_can_be_imported_with_the_lowest_versions(tmp_path, tmp_path_factory):
    python = empty_environment(tmp_path / "environment")
    plugins = "pytest>=7.3.2"  # only pytest loads ``operations.testing.faults``
    install(python, "--resolution=lowest-direct", wheel(tmp_path_factory), *REQUIREMENTS, plugins)
    assert "operations.api.submit_schema" in run(python, "-c", IMPORT_EVERYTHING, cwd=tmp_path)
