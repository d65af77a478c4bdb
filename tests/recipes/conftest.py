import pytest

from tests.recipes.project import open_site


@pytest.fixture(scope="module")
def site(lab, migrated_template, tmp_path_factory):
    with open_site(lab, migrated_template, tmp_path_factory.mktemp("recipes")) as site:
        yield site
