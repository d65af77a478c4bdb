"""What the jobs have really done. It is a file, so that no transaction undoes a line."""

import json
import time
from dataclasses import dataclass


@dataclass
class Run:
    """One start of a job's function.

    :param job: names the work, so that two calls for the same work have the same name
    :param ending: "returned" or "raised"; empty if it has not come that far
    """

    id: str
    job: str
    task_id: str
    started_at: float
    ending: str = ""
    ended_at: float = 0.0


class Journal:
    def __init__(self, directory):
        self.path = directory / "journal"

    def start(self, id, job, task_id):
        self._append(id=id, job=job, task_id=task_id, started_at=time.time())

    def end(self, id, ending):
        self._append(id=id, ending=ending, ended_at=time.time())

    def _append(self, **values):
        with self.path.open("a") as file:
            file.write(f"{json.dumps(values)}\n")

    def runs(self):
        """All runs, in the order of their starts."""
        runs = {}
        lines = self.path.read_text().split("\n")[:-1] if self.path.exists() else []
        for values in map(json.loads, lines):
            runs.setdefault(values["id"], {}).update(values)
        return [Run(**values) for values in runs.values()]
