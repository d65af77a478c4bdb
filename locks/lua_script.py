"""Lua scripts for a Valkey or Redis server. Each file describes its own keys and arguments."""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

_scripts: list["LuaScript"] = []


class LuaScript:
    """The text of one script, and the hash by which a server finds the script in its cache."""

    def __init__(self, module_file: str, *names: str) -> None:
        """
        :param module_file: ``__file__`` of a module beside the directory ``lua``
        :param names: of the files in ``lua`` that make up the script, without ``.lua``
        """
        paths = (Path(module_file).parent / "lua" / f"{name}.lua" for name in names)
        self.text = "".join(path.read_text(encoding="utf-8") for path in paths)
        self.sha = hashlib.sha1(self.text.encode(), usedforsecurity=False).hexdigest()
        _scripts.append(self)

    def command(self, keys: Sequence[str], *arguments: Any) -> tuple[Any, ...]:
        """For :func:`locks.connections.send`."""
        return ("EVALSHA", self.sha, len(keys), *keys, *arguments)


def with_text(command: tuple[Any, ...]) -> tuple[Any, ...]:
    """The same call with the text of the script, for a server that does not have it yet."""
    text = next(script.text for script in _scripts if script.sha == command[1])
    return ("EVAL", text, *command[2:])
