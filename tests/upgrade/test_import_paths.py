"""Each import path in the previous release's manual works, unless the changelog has removed it."""

import re
from pkgutil import resolve_name

import pytest

from deploy.local import TREE
from tests.upgrade.releases import PREVIOUS, check_out

pytestmark = pytest.mark.slow

PACKAGE = "(?:operations|locks|sekali)"
#: Names of files, permissions, queues, schedules and checks, which look like import paths.
OTHER_NAME = re.compile(
    r"\w+\.(py|md|target|op(\.NAME)?|(add|view)_\w+|prune|audit_caches|[EWI]\d+)"
)


def paths_in(page):
    yield from re.findall(rf"(?<![\w./-]){PACKAGE}(?:\.[A-Za-z_]\w*)+", page)
    for module, names in re.findall(rf"from ({PACKAGE}[\w.]*) import (\([^)]*\)|[\w, ]+)", page):
        yield from (f"{module}.{name}" for name in re.findall(r"(?:^|[(,])\s*(\w+)", names))
    # The reference has a section for each module, and in it a heading for each name.
    for module, section in re.findall(rf"(?ms)^## ({PACKAGE}[\w.]*)$(.*?)(?=^## |\Z)", page):
        yield from (f"{module}.{name}" for name in re.findall(r"(?m)^###+ ([\w.]+)$", section))


def is_broken(path):
    try:
        resolve_name(path)
    except ImportError, AttributeError:
        return not OTHER_NAME.fullmatch(path)
    return False


def test_the_paths_of_the_previous_manual_still_import(tmp_path_factory):
    release = check_out(PREVIOUS, tmp_path_factory)
    pages = {release / "README.md", *release.glob("docs/**/*.md")}
    paths = {path for page in pages for path in paths_in(page.read_text())}
    assert {"operations.dead_letters.drift", "operations.schedules.run_now"} < paths

    changes = (TREE / "CHANGELOG.md").read_text().partition("\n### Removed")[2]
    removed = changes.partition("\n### ")[0]
    broken = {path: path.rpartition(".")[2] for path in paths if is_broken(path)}
    assert is_broken("operations.celery.DurableTask")  # the negative control
    assert [
        path for path, name in broken.items() if f"`{name}`" not in removed and path not in removed
    ] == []
