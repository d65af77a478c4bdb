"""In a worker, pauses a recipe at a moment for as long as ``gates/APP.KIND`` exists."""

import os
from pathlib import Path

from drills import moments
from drills.waiting import wait_until


def pause(app, kind):
    gate = Path("gates", f"{app}.{kind}")
    if gate.exists():
        Path("gates", f"{app}-{os.getpid()}.reached").touch()
        wait_until(lambda: not gate.exists(), every=0.1)


moments.listeners.append(pause)
