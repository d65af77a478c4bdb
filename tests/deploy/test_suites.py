"""A test that is renamed must not leave the quick suite unnoticed."""

from tests.lab import suites


def test_each_listed_file_exists():
    for directory, names in suites.QUICK_FILES.items():
        assert [name for name in names.split() if not suites.files_named(directory, name)] == []


def test_each_listed_test_exists():
    for file, name in suites.QUICK_TESTS.items():
        assert f"def {name}(" in (suites.TESTS / file).read_text()
