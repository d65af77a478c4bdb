"""Asks the doctor for its findings, and prepares the jobs and settings that it examines."""

from operations.operators.diagnostics.doctor import examine
from tests.lab.jobs import Operations

JOBS = Operations()
IN_ORDER = {"resource": "{account}", "order": "fifo", "for_operation": {"retry_backoff": [900]}}


def findings(check):
    return dict(examine([check]))[check]


def use_defaults(site):
    site.env = {name: value for name, value in site.env.items() if not name.startswith("SEKALI_")}
