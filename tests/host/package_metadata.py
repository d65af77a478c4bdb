"""What ``pyproject.toml`` declares about the package and its extras."""

import tomllib

from deploy.local import TREE

PROJECT = tomllib.loads((TREE / "pyproject.toml").read_text())["project"]


EXTRAS = PROJECT["optional-dependencies"]


OPTIONAL = [requirement for extra in EXTRAS.values() for requirement in extra]
