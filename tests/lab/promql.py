"""Checks and evaluates expressions with Prometheus' own tool."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest

from operations.observability.metrics import METRICS


def check(expressions: Iterable[str], directory: Path) -> None:
    """Raise ``AssertionError`` if one is invalid, or has a metric or a label that does not exist.

    :param directory: for a file
    """
    rules = [{"record": f"r{n}", "expr": text} for n, text in enumerate(expressions)]
    for rule in rules:
        for name, matchers in re.findall(r"\b(sekali_\w+)(?:\{(.*?)\})?", rule["expr"]):
            metric = METRICS[re.sub("_(bucket|count|sum)$", "", name)]
            assert set(re.findall(r"(\w+)[!=]", matchers)) <= set(metric.labels), rule["expr"]
    done = _promtool("check", {"groups": [{"name": "all", "rules": rules}]}, directory)
    assert done.returncode == 0, done.stdout + done.stderr


def without_data(expressions, samples, directory):
    """Return the expressions that give no number, if each sample grows by its value each minute."""
    series = []
    for name, labels, value in samples:
        matchers = ",".join(f"{label}={json.dumps(text)}" for label, text in labels.items())
        series.append({"series": f"{name}{{{matchers}}}", "values": f"0+{value:f}x3"})
    # Each of these expects no sample, so that promtool names it if its expression has none.
    tests = [
        {"expr": f"absent(({text}) >= 0) # number {n}", "eval_time": "3m"}
        for n, text in enumerate(expressions)
    ]
    group = {"interval": "1m", "input_series": series, "promql_expr_test": tests}
    done = _promtool("test", {"tests": [group]}, directory)
    numbers = re.findall(r"# number (\d+)", done.stdout + done.stderr)
    assert numbers or done.returncode == 0, done.stdout + done.stderr
    return [expressions[int(n)] for n in numbers]


def _promtool(action, content, directory):
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed (make system-tools)")
    file = directory / "rules.json"
    file.write_text(json.dumps(content))
    command = ["promtool", action, "rules", str(file)]
    return subprocess.run(command, capture_output=True, text=True, check=False)
