"""Deploys ``service``, and reads what has run."""

import json
import re
import sys

import psycopg

from deploy.local import TREE
from tests.host.installation import HostProject
from tests.lab.waiting import wait_until

SERVICE = "tests.differential.service"


ENVIRONMENT = {
    "DJANGO_SETTINGS_MODULE": f"{SERVICE}.settings",
    "PYTHONPATH": str(TREE),
    "C_FORCE_ROOT": "1",
    "SEKALI_DISPATCH_INTERVAL": "0.1",
    "SEKALI_LOST_MESSAGE_INTERVAL": "0.2",
    "AWS_ACCESS_KEY_ID": "testing",
    "AWS_SECRET_ACCESS_KEY": "testing",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": "/dev/null",
    "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
}


class ServiceDeployment(HostProject):
    """One deployment of ``service``. All those of a test note their runs in one file."""

    def __init__(self, lab, path, database, options):
        path.mkdir()
        ports = re.findall(r"127\.0\.0\.1:(\d+)", f"{database} {options}")
        options |= {"name": path.name, "directory": str(path.parent), "ports": [*map(int, ports)]}
        super().__init__(
            lab, sys.executable, path, database, **ENVIRONMENT, SERVICE=json.dumps(options)
        )
        self.database = database

    def allow(self, port):
        """Let it connect to a server of the test that its settings do not name."""
        options = json.loads(self.env["SERVICE"])
        self.env["SERVICE"] = json.dumps(options | {"ports": [*options["ports"], port]})

    def worker(self, options="-P solo"):
        command = f"-m celery -A {SERVICE} worker -l INFO --without-mingle --without-gossip"
        return self.start(f"{command} -n {self.path.name}@test {options}", ready=" ready.")

    def manage(self, *arguments):
        return self.run("-m", "django", *arguments)

    def call(self, *lines):
        """Run Python among the names of the service, and return the words that it has printed."""
        start = f"import django; django.setup(); from {SERVICE} import *"
        return self.run("-c", "\n".join([start, *lines])).split()

    def runs(self, at_least=0):
        """Which service has run which call."""
        wait_until(lambda: len(read(self.path.parent / "runs")) >= at_least)
        return sorted(read(self.path.parent / "runs"))

    def column(self, sql):
        with psycopg.connect(self.database) as session:
            return [value for (value,) in session.execute(sql)]

    def print_logs(self):
        for process in self.started:
            print(process.output()[-12000:])  # noqa: T201  (shown if the test fails)

    def order(self, at_least):
        """The calls that have run, from the first."""
        self.runs(at_least)
        return [text for _, text in read(self.path.parent / "runs")]

    def open_gate(self):
        (self.path.parent / "gate").touch()

    def endings(self, at_least=0):
        """The states of the stored calls, once all have ended.

        Give ``at_least`` if a worker has yet to store a call, which is not open until then.
        """
        states = []

        def have_ended():
            states[:] = self.column("SELECT state FROM operations_operation ORDER BY seq")
            return len(states) >= at_least and not {"pending", "running"} & set(states)

        wait_until(have_ended, every=0.1)
        return states

    def dead_letters(self):
        return self.column("SELECT error_type || ': ' || message FROM operations_deadletter")


def read(path):
    """Without the last line, if that is still being written."""
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [tuple(json.loads(line)) for line in lines]
