import pytest

from tests.faults.audit import example_project


@pytest.fixture(scope="module")
def project(lab, migrated_template, tmp_path_factory):
    directory = tmp_path_factory.mktemp("faults")
    with example_project(lab, migrated_template, directory) as project:
        yield project
    lab.postgres.drop(directory.name)
