"""The wheel needs nothing else of this repository."""

import ast
import re
import tomllib
from collections.abc import Iterator
from importlib.metadata import packages_distributions, requires

import pytest
from django.conf import global_settings
from django.core.management import get_commands

from deploy.local import TREE
from sekali import __version__, env
from sekali.conf import conf
from tests.host.installation import WHEEL

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes() -> list[ast.AST]:
    """Those of all its source files."""
    paths = (path for app in WHEEL for path in (TREE / app).rglob("*.py"))
    return [node for path in paths for node in ast.walk(ast.parse(path.read_text()))]


def test_the_wheel_brings_all_packages_that_it_imports(nodes: list[ast.AST]) -> None:
    """By its own requirements, or by those of these."""
    project = tomllib.loads((TREE / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"].values()
    entries = [*project["dependencies"], *(entry for extra in extras for entry in extra)]
    named = {_distribution(entry) for entry in entries}
    brought = {_distribution(entry) for name in named for entry in requires(name) or ()}
    distributions = packages_distributions()
    imported = {
        _distribution(distribution)
        for module in _imported(nodes)
        for distribution in distributions.get(module.partition(".")[0], ())
    }
    assert "celery" in imported
    assert imported <= named | brought


def test_what_the_wheel_advises_is_part_of_it(nodes: list[ast.AST]) -> None:
    """Its texts name no command, setting or module that only this project has."""
    texts = [
        text.value
        for node in nodes
        if not isinstance(node, ast.Expr)  # a docstring
        for text in ast.iter_child_nodes(node)
        if isinstance(text, ast.Constant) and isinstance(text.value, str)
    ]
    commands = {name for text in texts for name in re.findall(r"manage\.py (\w+)", text)}
    assert "sekali" in commands
    owners = {name: get_commands()[name].partition(".")[0] for name in commands}
    assert {name for name, app in owners.items() if app not in {*WHEEL, "django"}} == set()
    own = {name for each in conf.declared() for name in (each.name, each.attribute)}
    settings = {name for text in texts for name in re.findall(r"\b[A-Z]+_[A-Z_]+\b", text)}
    assert "SEKALI_CLAIM_TTL" in settings
    assert settings & env.VARIABLES.keys() - set(texts) - own - set(dir(global_settings)) == set()
    assert [text for text in texts if re.search(r"(-A|--app) config\b", text)] == []


def test_the_package_and_the_image_have_the_version_of_the_code() -> None:
    assert tomllib.loads((TREE / "pyproject.toml").read_text())["project"]["version"] == __version__
    assert f'newTag: "{__version__}"' in (TREE / "deploy/kubernetes/kustomization.yaml").read_text()


def _imported(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.Import():
                yield from (name.name for name in node.names)
            case ast.ImportFrom(module=str(module)):
                yield module


def _distribution(requirement: str) -> str:
    """The name in a requirement such as ``kombu[redis]>=5.7``."""
    return re.split(r"[^\w.-]", requirement)[0].lower().replace("_", "-")
