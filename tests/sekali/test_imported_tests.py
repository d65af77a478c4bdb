"""``make lint`` forbids the import of a test file, so that each can be moved or deleted alone."""

import pytest

from tests.lab import imported_tests


def write(path, code):
    path.parent.mkdir()
    path.write_text(code)


@pytest.mark.parametrize(
    ("code", "line", "name"),
    [
        ("import tests.test_a as a", 1, "tests.test_a"),
        ("from tests.test_a import fixture", 1, "tests.test_a.fixture"),
        ("from tests import lab, test_a", 1, "tests.test_a"),
        ("from tests.a.conftest import fixture", 1, "tests.a.conftest.fixture"),
        ("from . import test_a", 1, "test_a"),
        ("def late():\n    import test_a", 2, "test_a"),
    ],
)
def test_each_way_to_import_a_test_file_is_reported(tmp_path, code, line, name):
    write(tmp_path / "folder" / "steps.py", code)
    with pytest.raises(SystemExit) as ending:
        imported_tests.main(tmp_path)
    assert ending.value.code.splitlines()[:-1] == [f"folder/steps.py:{line}: imports {name}"]


def test_other_imports_and_installed_packages_pass(tmp_path):
    write(tmp_path / "tests" / "test_a.py", "import django.test\nfrom sekali import current_test")
    write(tmp_path / ".venv" / "library.py", "import test_a")
    imported_tests.main(tmp_path)
