"""A failed run leaves its traceback and its logs behind."""

import os
import time

import pytest

from tests.failure_lab import failed_runs

SEED = 361059


@pytest.mark.parametrize("fails", [True, False])
def test_only_a_failed_run_is_kept(request, lab, tmp_path_factory, monkeypatch, fails):
    failed = tmp_path_factory.mktemp("failed")
    monkeypatch.setattr(failed_runs, "FAILED", failed)
    stack = lab.directory / "kept"
    stack.mkdir(exist_ok=True)
    (stack / "earlier.log").write_text("of another test")
    os.utime(stack / "earlier.log", (0, 0))
    (stack / "worker-1.log").write_text("ready.")
    os.utime(stack / "worker-1.log", (time.time(), time.time()))

    def run():
        assert not fails, "a charge is missing"

    call = pytest.CallInfo.from_call(run, "call")
    request.node.ihook.pytest_runtest_makereport(item=request.node, call=call)

    kept = {file.name: file for file in failed.rglob("*.*")}
    if fails:
        assert "a charge is missing" in kept["traceback-call.txt"].read_text()
        assert "CHAOS_SEED=361059" in kept["traceback-call.txt"].read_text()
        assert kept["worker-1.log"].read_text() == "ready."
        assert "earlier.log" not in kept
    else:
        assert kept == {}
