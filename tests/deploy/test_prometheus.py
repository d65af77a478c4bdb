"""A real Prometheus scrapes the exporter, and its alerts fire when something stops."""

import re
import shutil
from pathlib import Path
from typing import Any

import httpx
import pytest

from deploy.grafana.generate import DASHBOARDS
from deploy.local import TREE
from deploy.local.command import Command
from deploy.local.ports import HOST
from tests.docs.runbook import lines
from tests.lab.accepting import accept
from tests.lab.processes import Stack, answers
from tests.lab.waiting import wait_until
from tests.lab.without_tls import WITHOUT_TLS
from tests.operations.api.client import new_client
from tests.operations.operators.exporter.scrape import submit_one_of_each

pytestmark = pytest.mark.slow

RULES = TREE / "deploy" / "prometheus"


class Prometheus:
    """Prometheus with our files, in which every minute is two seconds."""

    def __init__(self, stack: Stack, exporter: str, directory: Path) -> None:
        rules = (RULES / "rules.yml").read_text()
        (directory / "rules.yml").write_text(
            re.sub(r"(\d+)m\b", lambda found: f"{2 * int(found[1])}s", rules)
        )
        config = (RULES / "prometheus.yml").read_text().replace("15s", "3s")
        config = config.replace('"127.0.0.1:9093"', "")  # the test has no Alertmanager
        target = exporter.removeprefix("http://").removesuffix("/metrics")
        (directory / "prometheus.yml").write_text(config.replace("127.0.0.1:9808", target))
        port = stack.lab.port()
        self._url = f"http://{HOST}:{port}"
        command = Command(
            name="prometheus",
            argv=[
                "prometheus",
                f"--config.file={directory / 'prometheus.yml'}",
                f"--storage.tsdb.path={directory / 'data'}",
                f"--web.listen-address={HOST}:{port}",
            ],
            env=stack.env,
        )
        self.process = stack.process(command, lambda _: answers(f"{self._url}/-/ready"))

    def firing(self) -> set[str]:
        """The names of the alerts that fire."""
        found = self._get("alerts")["alerts"]
        return {alert["labels"]["alertname"] for alert in found if alert["state"] == "firing"}

    def metrics(self) -> set[str]:
        """The names of all metrics that were scraped."""
        return set(self._get("label/__name__/values"))

    def refuses(self, query: str) -> str:
        """Why a query fails; empty: it works."""
        answer = httpx.get(
            f"{self._url}/api/v1/query", params={"query": query}, timeout=60, verify=WITHOUT_TLS
        )
        return str(answer.json().get("error", ""))

    def _get(self, path: str) -> Any:
        answer = httpx.get(f"{self._url}/api/v1/{path}", timeout=60, verify=WITHOUT_TLS)
        return answer.json()["data"]


@pytest.mark.req("H3")
def test_a_stopped_worker_and_a_dead_dependency_are_alerted(stack: Stack, tmp_path: Path) -> None:
    """By the alerts that are meant for them. The queries of dashboards and runbook work, too."""
    if shutil.which("prometheus") is None:
        pytest.skip("Prometheus is not installed (make system-tools)")
    stack.start(sandbox=False)
    with new_client(stack.api_url) as client:
        submit_one_of_each(client)
    prometheus = Prometheus(stack, stack.add_exporter(), tmp_path)
    prometheus.process.start()
    try:
        wait_until(lambda: "sekali_source_up" in prometheus.metrics(), timeout=30)

        def retry_storm_is_alerted() -> bool:
            accept("scripted.split", script=["dependency"])
            return "SekaliRetryStorm" in prometheus.firing()

        wait_until(retry_storm_is_alerted, timeout=180, every=0.5)
        assert "SekaliQueueNotDraining" not in prometheus.firing()
        stack.workers[0].kill()
        accept()
        wait_until(lambda: "SekaliQueueNotDraining" in prometheus.firing(), timeout=180)
        queries = [panel.query for panels in DASHBOARDS.values() for panel in panels]
        queries += lines("promql")
        assert {query: why for query in queries if (why := prometheus.refuses(query))} == {}
        text = "\n".join([(RULES / "rules.yml").read_text(), *queries])
        named = set(re.findall(r"\bsekali_\w+", text))
        # It has no series before a dependency is called.
        assert named - prometheus.metrics() <= {"sekali_dependency_failure_ratio"}
    finally:
        prometheus.process.discard()
