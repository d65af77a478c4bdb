"""What lies outside the project's servers, kept in files that no rollback or kill can undo."""

import json
import shutil
import time
from pathlib import Path
from uuid import uuid4


class World:
    """The test and the project's processes share one directory."""

    def __init__(self, path):
        self.path = path

    def clear(self):
        shutil.rmtree(self.path, ignore_errors=True)
        self.path.mkdir()
        (self.path / "notes").touch()

    def note(self, kind, value):
        """Record something that has really happened, such as a mail or a charge."""
        with (self.path / "notes").open("a") as file:
            file.write(json.dumps([kind, value]) + "\n")

    def noted(self, *kinds):
        lines = (self.path / "notes").read_text().split("\n")[:-1]  # the last may be unfinished
        return [value for kind, value in map(json.loads, lines) if kind in kinds]

    def gate(self, name):
        """Stand for slow work: if the test has closed this gate, wait here."""
        ticket = self.path / name / uuid4().hex
        try:
            ticket.touch()
        except FileNotFoundError:
            return
        while ticket.exists():
            time.sleep(0.02)

    def close_gate(self, name):
        (self.path / name).mkdir()
        return Gate(self.path / name)


class Gate:
    """The test's side of a closed gate."""

    def __init__(self, path):
        self._path = path

    def waiting(self):
        return len(list(self._path.iterdir()))

    def let_pass(self):
        """Let those who are waiting go on, and return their number. The gate stays closed."""
        tickets = list(self._path.iterdir())
        for ticket in tickets:
            ticket.unlink()
        return len(tickets)

    def open(self):
        self._path.rename(self._path.with_name(uuid4().hex))


#: For the project's processes, which run in their site's directory.
world = World(Path("world"))
