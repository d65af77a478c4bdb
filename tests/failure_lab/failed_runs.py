"""Keeps the traceback and the logs of a failed run, because the same seed may pass next time.

The lab deletes its directory at the end, and the next run replaces the report.
"""

import os
import re
import shutil
import time
from pathlib import Path

import pytest

from deploy.local import TREE
from tests.lab import plugin

REPORTS = TREE / ".local" / "failure-lab"
FAILED = TREE / ".local" / "failed-runs"
_STARTED = pytest.StashKey[float]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    started = item.stash.setdefault(_STARTED, call.start)
    report = yield
    if report.failed:
        report.sections.append(("traceback and logs", str(keep(item, report, started))))
    return report


def keep(item, report, started):
    """Copy what the test has written since ``started``, and return the directory of the copies."""
    moment = time.strftime("%Y%m%d-%H%M%S", time.localtime(started))
    kept = FAILED / re.sub(r"[^\w-]+", "_", f"{moment}-{item.name}")[:200]
    kept.mkdir(parents=True, exist_ok=True)
    seed = f"CHAOS_SEED={item.module.SEED}" if hasattr(item.module, "SEED") else ""
    parts = item.nodeid, seed, report.longreprtext, report.capstdout, report.caplog
    (kept / f"traceback-{report.when}.txt").write_text("\n\n".join(filter(None, parts)) + "\n")
    _copy(plugin.lab().directory, "*.log", kept / "logs", started)
    if own_directory := (item.funcargs or {}).get("tmp_path"):
        _copy(own_directory, "*.log", kept / "logs", started)
    _copy(REPORTS, "failure-lab.*", kept / "report", started)
    return kept


def _copy(source, pattern, target, since):
    # Unlike ``rglob()``, this goes on if a running server removes a directory meanwhile.
    for directory, _, names in os.walk(source):
        for file in (Path(directory, name) for name in names):
            if file.match(pattern) and file.stat().st_mtime >= since:
                copy = target / file.relative_to(source)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(file, copy)
