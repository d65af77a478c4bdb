"""Fails if a module imports a test file or a ``conftest``.

``make lint`` runs ``python -m tests.lab.imported_tests [DIRECTORY]``. import-linter can't check
this, because it skips folders without an ``__init__.py``.
"""

import ast
import os
import sys
from pathlib import Path

from deploy.local import TREE


def python_files(root):
    """Those outside of hidden folders, such as ``.venv``."""
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        yield from (Path(folder, name) for name in sorted(files) if name.endswith(".py"))


def imports(path):
    """Yield the line and the dotted name of all that a file imports, also inside its functions."""
    for node in ast.walk(ast.parse(path.read_bytes(), path)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            module = getattr(node, "module", None)
            for alias in node.names:
                yield node.lineno, f"{module}.{alias.name}" if module else alias.name


def main(root=TREE):
    found = [
        f"{path.relative_to(root)}:{line}: imports {name}"
        for path in python_files(root)
        for line, name in imports(path)
        if any(part.startswith("test_") or part == "conftest" for part in name.split("."))
    ]
    if found:
        sys.exit("\n".join([*found, "Move what test files share into a plain module."]))


if __name__ == "__main__":
    main(*sys.argv[1:])
