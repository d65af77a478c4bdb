"""Adds ``--sekali-faults`` to pytest, which loads this module in every run.

Without the flag, this module imports nothing more and changes nothing. It must work with pytest 7.3
and pluggy 1.0.
"""

from pkgutil import resolve_name
from typing import Any


def pytest_addoption(parser: Any, pluginmanager: Any) -> None:
    parser.getgroup("sekali").addoption(
        "--sekali-faults",
        action="store_true",
        help="run the tests of tasks and POSTs again under kills, races and failing services",
    )
    effects = "dotted names of mocked functions whose effect must happen once; * is a wildcard"
    parser.addini("sekali_effects", effects, type="args")
    accepted = "accepted findings of --sekali-faults, one on each line, followed by the reason"
    parser.addini("sekali_accepted", accepted, type="linelist")
    # Pytest rewrites the assertions in all packages of a distribution that has a plugin. That would
    # slow down each import of Sekali, and also affect a project's own package named "operations".
    marked: set[str] = getattr(pluginmanager.rewrite_hook, "_must_rewrite", set())
    marked.difference_update(("sekali", "operations", "locks"))


def pytest_configure(config: Any) -> None:
    if config.getoption("sekali_faults"):
        resolve_name("operations.testing.faults.plugin:register")(config)
