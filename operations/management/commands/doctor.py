"""``manage.py doctor [--json]``."""

import json
import sys
from argparse import ArgumentParser
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from locks import LeaseUnavailable
from locks.management.base import ReportCommand
from operations.diagnostics.doctor import examine
from operations.diagnostics.doctor.finding import RUNBOOK, Finding
from operations.observability.running_workers import capacities, queues_by_worker
from sekali.one_line import one_line


class Command(ReportCommand):
    help = "Check servers, workers and operations, and suggest fixes. Exit with 1 on a problem."
    requires_system_checks: Any = []  # they are among the findings

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--json", action="store_true", help="Write the problems as JSON.")

    def handle(self, *_: Any, **options: Any) -> None:
        report = {}
        for name, findings in examine():
            report[name] = [asdict(finding) for finding in findings if not finding.advice]
            if options["json"]:
                continue
            if not findings:
                self.stdout.write(f"{self.style.SUCCESS('ok')}       {name}")
            for finding in findings:
                self._write(name, finding)
        if options["json"]:
            self.stdout.write(json.dumps(report))
        else:
            self._list_workers()
        if any(report.values()):
            sys.exit(1)

    def _write(self, name: str, finding: Finding) -> None:
        mark = self.style.WARNING("advice ") if finding.advice else self.style.ERROR("PROBLEM")
        self.stdout.write(f"{mark}  {name}: {one_line(finding.problem)}")
        self.stdout.write(f"         → {one_line(finding.action)}")
        if finding.runbook:
            self.stdout.write(f"           Runbook: {RUNBOOK / finding.runbook}.md")

    def _list_workers(self) -> None:
        with suppress(LeaseUnavailable):  # which is among the findings
            workers = queues_by_worker()
            sizes = {name: f" with {each}" for name, each in capacities(workers).items()}
            for name, queues in sorted(workers.items()):
                listed = ", ".join(sorted(queues))
                self.stdout.write(one_line(f"{name} consumes {listed}{sizes.get(name, '')}"))
