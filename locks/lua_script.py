"""Lua scripts for a Valkey or Redis server. Each file describes its own keys and arguments."""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

_scripts: list[LuaScript] = []


class LuaScript:
    """The text of one script, and the hash by which a server finds the script in its cache."""

    def __init__(self, module_file: str, *names: str) -> None:
        """Read the script from one or more files.

        :param module_file: ``__file__`` of a module beside the directory ``lua``
        :param names: the files in ``lua`` that make up the script, without ``.lua``
        """
        paths = (Path(module_file).parent / "lua" / f"{name}.lua" for name in names)
        self.text = "".join(path.read_text(encoding="utf-8") for path in paths)
        self.sha = hashlib.sha1(self.text.encode(), usedforsecurity=False).hexdigest()
        _scripts.append(self)

    def command(self, keys: Sequence[str], *arguments: Any) -> tuple[Any, ...]:
        """Return the ``EVALSHA`` command for this script, for :func:`locks.connections.send`."""
        return ("EVALSHA", self.sha, len(keys), *keys, *arguments)


def with_text(command: tuple[Any, ...]) -> tuple[Any, ...]:
    """Turn an ``EVALSHA`` command into ``EVAL``, for a server that doesn't know the script."""
    text = next(script.text for script in _scripts if script.sha == command[1])
    return ("EVAL", text, *command[2:])
