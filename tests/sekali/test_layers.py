"""A module that is named in a string obeys the layers too. ``make lint`` sees only imports."""

import ast
import re
import tomllib
from graphlib import CycleError, TopologicalSorter

import grimp
import pytest

from deploy.local import TREE
from tests.host.installation import WHEEL

CONTRACTS = tomllib.loads((TREE / "pyproject.toml").read_text())["tool"]["importlinter"][
    "contracts"
]
#: What these modules may name above them, and why.
ALLOWED = {
    # Pytest loads this module in every run, and it loads the audit only for the flag.
    "sekali.pytest_plugin": "operations.testing.faults.",
    # Celery takes bootsteps by name, and ``make_durable()`` runs before ``apps.py`` could add them.
    "operations.celery.application": "operations.engine.pulling.startup",
    # The text is compared with the modules of a traceback, and never imported.
    "operations.observability.sentry": ("operations.celery", "operations.engine.pulling"),
}


def module_at(text):
    """The longest start of ``package.module:name`` or ``package.module.name`` that is a module."""
    if not re.fullmatch(r"\w+(\.\w+)+[.:]?(:?[\w.]+)?", text):
        return None
    parts = text.partition(":")[0].strip(".").split(".")
    while len(parts) > 1:
        path = TREE.joinpath(*parts)
        if path.with_suffix(".py").exists() or (path / "__init__.py").exists():
            return ".".join(parts)
        parts.pop()
    return None


def modules_named_in(source):
    nodes = ast.walk(ast.parse(source))
    texts = (node.value for node in nodes if isinstance(node, ast.Constant))
    return {module_at(text) for text in texts if isinstance(text, str)} - {None}


def is_in(module, packages):
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def breaks(contract, importer, imported):
    if contract["type"] == "forbidden" and contract.get("as_packages", True):
        sources = [each for each in contract["source_modules"] if is_in(importer, [each])]
        is_forbidden = is_in(imported, contract["forbidden_modules"])
        return bool(sources) and is_forbidden and not is_in(imported, sources)
    if contract["type"] != "layers":
        return False
    prefix = "".join(f"{container}." for container in contract.get("containers", []))
    source, target = (
        [
            (depth, name)
            for depth, layer in enumerate(contract["layers"])
            for name in layer.split(" | ")
            if is_in(module, [prefix + name])
        ]
        for module in (importer, imported)
    )
    return bool(source and target) and source != target and target[0][0] <= source[0][0]


def evasions(importer, source):
    return [
        f"{importer} -> {imported}"
        for imported in sorted(modules_named_in(source))
        if any(breaks(contract, importer, imported) for contract in CONTRACTS)
        and not (importer in ALLOWED and imported.startswith(ALLOWED[importer]))
    ]


def test_no_string_evades_the_layers():
    found = []
    for package in WHEEL:
        for path in (TREE / package).rglob("*.py"):
            importer = ".".join(path.relative_to(TREE).with_suffix("").parts)
            found += evasions(importer, path.read_text())
    assert found == []


@pytest.mark.parametrize(
    ("importer", "code", "is_evasion"),
    [
        (
            "operations.store.running.steps",
            "function('operations.celery.child.task_claim:claim_of')",
            True,
        ),
        (
            "operations.celery.checks",
            "import_string('operations.operators.diagnostics.flower.prepare')",
            True,
        ),
        ("operations.celery.child.run", "PATH = 'operations.http.schema:key_header'", True),
        ("operations.http.api_view", "PATH = 'operations.engine.decorator:operation'", True),
        ("operations.definitions.drf", "import_module(f'operations.models.{name}')", True),
        ("locks.apps", "import_module('operations.store')", True),
        ("sekali.conf", "instantiate('operations.admin.overview:Page')", True),
        ("operations.apps", "function('operations.celery.child.task_claim:claim_of')", False),
        (
            "operations.operators.diagnostics.checks",
            "PATH = 'operations.operators.diagnostics.flower:prepare'",
            False,
        ),
    ],
)
def test_a_string_that_points_up_or_sideways_is_noticed(importer, code, is_evasion):
    assert bool(evasions(importer, code)) == is_evasion


def test_the_modules_of_the_store_form_no_circle():
    graph = grimp.build_graph("operations", cache_dir=None)
    modules = graph.find_descendants("operations.store")
    imports = {each: graph.find_modules_directly_imported_by(each) & modules for each in modules}
    TopologicalSorter(imports).prepare()

    imports["operations.store.shared_sql"].add("operations.store.ending.settlement")
    with pytest.raises(CycleError):  # the negative control
        TopologicalSorter(imports).prepare()
