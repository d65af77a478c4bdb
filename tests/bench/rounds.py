"""Runs the cases of a section in rounds. A case that fails is dropped, and the others go on."""

import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from inspect import isgenerator
from itertools import count
from typing import Any

from tests.bench.report import number


@dataclass(frozen=True)
class Case:
    """One measurement of one side."""

    side: Any
    #: Takes the side and returns figures by unit. A generator yields to give others a turn.
    measure: Callable[[Any], Any]
    rounds: int = 3


def run(cases, deadline):
    """Return each case's figures by round, and the errors of the cases that failed.

    Every other round goes backwards, to cancel out drift. A further round starts only if it is
    likely to end before the ``deadline``, a value of ``time.monotonic()``.
    """
    figures, errors, seconds = {name: [] for name in cases}, {}, {}

    def advance(name, steps):
        """Return whether the case wants another turn."""
        began = time.monotonic()
        try:
            next(steps)
        except StopIteration as end:
            figures[name].append(end.value)
            shown = ", ".join(f"{number(value)} {unit}" for unit, value in end.value.items())
            print(f"{len(figures[name])}/{cases[name].rounds} {name}: {shown}", flush=True)
            return False
        except Exception as error:  # noqa: BLE001  (reported with the results)
            errors[name] = "".join(traceback.format_exception(error))
            print(f"{name} failed:\n{errors[name]}", flush=True)
            return False
        finally:
            seconds[name] = seconds.get(name, 0) + time.monotonic() - began
        return True

    for done in count():
        names = [name for name in cases if done < cases[name].rounds and name not in errors]
        if not names:
            break
        if done and time.monotonic() + sum(seconds[name] for name in names) > deadline:
            print("There is no time for another round.", flush=True)
            break
        running = {name: _steps(cases[name]) for name in (names[::-1] if done % 2 else names)}
        running = {name: steps for name, steps in running.items() if advance(name, steps)}
        seconds.clear()  # opening the sides is not repeated
        while running:
            running = {name: steps for name, steps in running.items() if advance(name, steps)}
    return figures, errors


def _steps(case):
    case.side.open()
    yield
    found = case.measure(case.side)
    return (yield from found) if isgenerator(found) else found
