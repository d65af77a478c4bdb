"""Files through which tasks tell a test what they saw, and through which it holds them up."""

import json
import time
from pathlib import Path


def note(*things):
    with Path("notes").open("a") as file:
        file.write(json.dumps(things, default=repr) + "\n")


def read_notes(directory=Path()):
    text = (directory / "notes").read_text()
    return [json.loads(line) for line in text.split("\n")[:-1]]


def wait_for(condition):
    """The test's own time-out ends this if the condition never holds."""
    while not (value := condition()):
        time.sleep(0.05)
    return value


def wait_for_note(*things):
    wait_for(lambda: list(things) in read_notes())


def wait_at(gate):
    wait_for(Path(f"{gate}.open").exists)


def is_first_time(name):
    try:
        Path(f"{name}.seen").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True
