"""``make up`` on a copy of this tree in which nothing is installed.

A start of the whole platform is costly. In the order of this file, the tests need only two.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import psutil
import psycopg
import pytest

from deploy.local import TREE
from deploy.local.ports import Ports
from tests.deploy.small_programs import has_ended
from tests.docs.pages import blocks, read
from tests.lab.receiver import receiver
from tests.lab.waiting import wait_until
from tests.lab.without_tls import WITHOUT_TLS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

#: The environment of a user's shell, without the variables of this test run.
_ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if name in {"PATH", "HOME", "LANG", "LC_ALL", "PYENV_ROOT", "SSL_CERT_FILE", "TMPDIR"}
    or name.upper().startswith(("PIP_", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "SERVERS"))
}
# pip would compile thousands of modules that no process imports.
_ENVIRONMENT["PIP_COMPILE"] = "0"

#: What ``make up`` prints when the servers run, and when everything does.
SERVERS_RUN, READY = "Migrating the database", "Ctrl-C stops"


def get(url: str, **options) -> httpx.Response:
    return httpx.get(url, timeout=300, verify=WITHOUT_TLS, **options)


class Tree:
    """A copy of this tree, in a directory that only its owner can enter."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log = path.with_suffix(".log")
        self._make: subprocess.Popen[bytes] | None = None
        listed = subprocess.run(
            ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
            cwd=TREE,
            capture_output=True,
            check=True,
        )
        for name in listed.stdout.decode().rstrip("\0").split("\0"):
            if (TREE / name).is_file():
                (path / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(TREE / name, path / name)

    def up(self, until: str = READY, **environment: str) -> None:
        """Start ``make up``, and wait until it has printed this text."""
        with self.log.open("wb") as log:
            self._make = subprocess.Popen(
                ["make", "up"],
                cwd=self.path,
                env={**_ENVIRONMENT, **environment},
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        make = self._make
        wait_until(
            lambda: until.encode() in self.log.read_bytes() or make.poll() is not None,
            timeout=1500,
            message="make up is not ready",
            every=0.25,
        )
        assert make.poll() is None, self.log.read_text()[-4000:]

    def interrupt(self) -> int:
        """End it like Ctrl-C; return the exit code of make."""
        assert self._make is not None
        os.killpg(self._make.pid, signal.SIGINT)
        return self._make.wait(timeout=300)

    @property
    def pid(self) -> int:
        """The process that make has started."""
        return json.loads((self.path / ".local" / "up.json").read_text())["pid"]

    def wait_ended(self) -> None:
        if self._make:
            self._make.wait(timeout=300)

    def ensure_up(self, until: str = READY) -> None:
        if self._make is None or self._make.poll() is not None:
            self.up(until)

    def make(self, target):
        return self.run("make", target)

    def run(self, *command):
        return subprocess.run(
            command,
            cwd=self.path,
            env=_ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )

    @property
    def addresses(self) -> dict[str, str]:
        """The variables in ``.local/run.env``."""
        lines = (self.path / ".local" / "run.env").read_text().splitlines()
        return {name: shlex.split(value)[0] for name, _, value in (x.partition("=") for x in lines)}

    @property
    def processes(self) -> list[psutil.Process]:
        return psutil.Process(self.pid).children(recursive=True)

    def buy(self, key: str) -> httpx.Response:
        given = self.addresses
        return httpx.post(
            f"{given['API_URL']}/api/v1/purchases",
            headers={"Authorization": f"Bearer {given['USER_TOKEN']}", "Idempotency-Key": key},
            json={"sku": "sku-1", "quantity": 1},
            timeout=300,
            verify=WITHOUT_TLS,
        )

    def succeeded_in_flower(self, argument: str) -> list[dict]:
        """The successful tasks whose arguments contain this text."""
        given = self.addresses
        login = tuple(given["FLOWER_BASIC_AUTH"].split(":"))
        tasks = get(f"{given['FLOWER_URL']}/api/tasks?state=SUCCESS", auth=login).json().values()
        return [task for task in tasks if argument in f"{task['args']}{task['kwargs']}"]

    def wait_done(self, operation: str) -> None:
        given = self.addresses
        url = f"{given['API_URL']}/api/v1/operations/{operation}"
        headers = {"Authorization": f"Bearer {given['USER_TOKEN']}"}
        wait_until(lambda: get(url, headers=headers).json().get("state") == "done", every=0.25)


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tree]:
    path = tmp_path_factory.mktemp("trees") / "with a blank"
    path.mkdir(mode=0o700)
    tree = Tree(path)
    yield tree
    cleaned = tree.make("clean")
    tree.wait_ended()
    assert cleaned.returncode == 0, cleaned.stderr
    assert not (path / ".local").exists()
    assert not (path / ".venv").exists()


@pytest.fixture(scope="module")
def sentry(lab):
    with receiver(lab.port()) as received:
        yield received


def test_on_a_fresh_clone_ten_requests_make_one_charge_and_report_to_sentry(tree, sentry):
    tree.up(**{name: value for name, value in sentry.env.items() if name.startswith("SENTRY_")})
    answers = [tree.buy("one-purchase") for _ in range(10)]

    assert answers[0].status_code == 202, answers[0].text
    (operation,) = {answer.json()["id"] for answer in answers}
    tree.wait_done(operation)
    ledger = get(f"{tree.addresses['SANDBOX_URL']}/ledger").json()
    charges = [charge for charge in ledger["charges"] if charge["key"].startswith(operation)]
    assert [charge["status"] for charge in charges] == ["succeeded"]
    wait_until(
        lambda: (
            {"POST api/v1/purchases", "purchases.purchase"}
            <= {
                span["name"]
                for span in sentry.sentry_spans()
                if span.get("operation_id") == operation
            }
        )
    )


def test_the_manuals_review_is_saved_once_when_it_is_resent(tree):
    tree.ensure_up()
    (example,) = (code for _, _, code in blocks(read("../purchases/README")) if "/reviews" in code)
    (head, body), (second_head, second_body) = (
        tree.run("sh", "-c", f". .local/run.env\n{example}").stdout.split("\n\n") for _ in range(2)
    )
    assert head.split()[1] == second_head.split()[1] == "201"
    assert "Idempotent-Replayed: true" not in head
    assert "Idempotent-Replayed: true" in second_head
    assert second_body == body

    def shown(path):
        headers = {"Authorization": f"Bearer {tree.addresses['USER_TOKEN']}"}
        return get(f"{tree.addresses['API_URL']}/api/v1/{path}", headers=headers).json()

    (job,) = shown("operations?kind=celery:inventory.tasks.verify_review")["results"]
    tree.wait_done(job["id"])
    assert shown(f"reviews/{json.loads(body)['id']}")["verified"] is not None


def test_a_stock_celery_worker_restocks_as_the_manual_says_and_flower_shows_it(tree):
    tree.ensure_up()
    given = tree.addresses
    (example,) = (code for _, _, code in blocks(read("../purchases/README")) if "/restock" in code)

    def printed():
        return tree.run("sh", "-c", f". .local/run.env\n{example}").stdout.replace(" ", "")

    wait_until(lambda: re.search(r'"delivered":10\b.*"available":20\b', printed()), every=0.5)
    assert len(get(f"{given['SANDBOX_URL']}/supplier/orders").json()["deliveries"]) == 1
    workers = f"{given['FLOWER_URL']}/api/workers?refresh=1"
    login = tuple(given["FLOWER_BASIC_AUTH"].split(":"))
    wait_until(lambda: "celery@" in get(workers, auth=login).text)


def test_the_output_is_one_screen_with_a_command_that_works(tree):
    tree.ensure_up()
    screen = tree.log.read_text().partition("Starting the servers")[2]

    assert len(screen.splitlines()) <= 24
    assert tree.addresses["ADMIN_PASSWORD"] in screen
    assert "/admin/operations/overview/ " in screen
    assert "ready." in (tree.path / ".local/logs/celery.log").read_text()
    review, curl = re.findall(r"curl .*?\n\n", screen, re.DOTALL)
    (id,) = {json.loads(tree.run("sh", "-c", review).stdout)["id"] for _ in range(2)}
    (task,) = wait_until(lambda: tree.succeeded_in_flower(id), every=0.5)
    assert task["name"] == "inventory.tasks.verify_review"
    wait_until(lambda: json.loads(tree.run("sh", "-c", curl).stdout)["state"] == "done", every=0.5)
    for url in re.findall(r"^  (?:Shop|API docs|Admin|Charges) +(\S+)", screen, re.MULTILINE):
        assert get(url, follow_redirects=True).status_code == 200, url


def test_stripes_event_reaches_its_task_on_the_worker_named_celery(tree):
    tree.ensure_up()
    tree.wait_done(tree.buy("with-event").json()["id"])
    charge = tree.buy("with-event").json()["result"]["charge_id"]

    task, *_ = wait_until(lambda: tree.succeeded_in_flower(charge), every=0.5)
    assert task["name"] == "purchases.tasks.handle_stripe_event"
    assert task["worker"].startswith("celery@")


@pytest.mark.release
def test_manage_py_needs_nothing_exported(tree):
    tree.ensure_up()
    for arguments in (["sekali", "tasks", "list"], ["migrate", "sessions", "zero"], ["migrate"]):
        done = tree.run(".venv/bin/python", "manage.py", *arguments)
        assert done.returncode == 0, done.stderr
    assert "Applying sessions" in done.stdout


def test_run_env_is_private_and_complete(tree: Tree) -> None:
    tree.ensure_up()

    assert (tree.path / ".local" / "run.env").stat().st_mode & 0o777 == 0o600
    assert set(tree.addresses) == {
        *("API_URL", "USER_TOKEN", "USER_TOKEN_2", "OTHER_TOKEN", "ADMIN_USER", "ADMIN_PASSWORD"),
        *("SANDBOX_URL", "FLOWER_URL", "DATABASE_URL", "BROKER_URL", "CACHE_URL", "LOCKS_URL"),
        *("CORS_ORIGIN", "FLOWER_BASIC_AUTH", "METRICS_URL"),
    }
    assert get(tree.addresses["FLOWER_URL"]).status_code == 401
    user, password = tree.addresses["FLOWER_BASIC_AUTH"].split(":")
    assert get(tree.addresses["FLOWER_URL"], auth=(user, password)).status_code == 200
    wait_until(lambda: "sekali_operations_pending{" in get(tree.addresses["METRICS_URL"]).text)


def test_its_processes_have_few_rights_and_hide_their_passwords(tree: Tree) -> None:
    """Other users of the machine see all command lines. The tables belong to another role."""
    tree.ensure_up()
    given = tree.addresses
    shown = ""
    for process in tree.processes:
        with suppress(psutil.NoSuchProcess):  # such as that of a database session
            shown += "\n".join([*process.cmdline(), ""])
    assert "serve" in shown
    for name in ("DATABASE_URL", "BROKER_URL", "CACHE_URL", "LOCKS_URL"):
        password = urlsplit(given[name]).password
        assert password
        assert password not in shown
    assert given["FLOWER_BASIC_AUTH"].partition(":")[2] not in shown
    with psycopg.connect(given["DATABASE_URL"]) as session:
        roles = session.execute(
            "SELECT DISTINCT usename FROM pg_stat_activity WHERE application_name ~ '^sekali-'"
        ).fetchall()
        owners = session.execute(
            "SELECT DISTINCT tableowner FROM pg_tables WHERE schemaname = 'public'"
        ).fetchall()
    assert roles
    assert not set(roles) & set(owners)


def test_a_second_make_up_prints_the_addresses_of_the_first(tree: Tree) -> None:
    """A second `make up` in the same tree changes nothing."""
    tree.ensure_up()
    before = tree.pid

    second = tree.make("up")

    assert second.returncode == 0
    assert "already running" in second.stdout
    assert tree.addresses["API_URL"] in second.stdout
    assert tree.pid == before
    assert tree.buy("still-running").status_code == 202


@pytest.mark.release
def test_the_next_start_recovers_from_killed_supervisors_without_a_network(tree):
    tree.ensure_up()
    operation = tree.buy("before-the-kill").json()["id"]
    tree.wait_done(operation)
    before, token = tree.processes, tree.addresses["USER_TOKEN"]
    make_up, supervisord = psutil.Process(tree.pid), before[0]

    supervisord.suspend()
    make_up.kill()
    supervisord.kill()
    tree.wait_ended()
    proxy = f"http://127.0.0.1:{Ports().take(19_900)}"
    tree.up(http_proxy=proxy, https_proxy=proxy, PIP_NO_INDEX="1")

    assert all(has_ended(process.pid) for process in before)
    assert tree.addresses["USER_TOKEN"] == token
    assert tree.buy("before-the-kill").json()["id"] == operation
    later = tree.buy("after-the-kill").json()["id"]
    tree.wait_done(later)


@pytest.mark.in_ci("Ctrl-C")
@pytest.mark.parametrize(
    ("how", "when"),
    [
        pytest.param("Ctrl-C", READY, id="Ctrl-C"),
        pytest.param("kill -9", SERVERS_RUN, id="kill -9"),
        pytest.param("make down", SERVERS_RUN, id="make down"),
        pytest.param("kill -9", READY, id="kill -9, all up"),
        pytest.param("make down", READY, id="make down, all up"),
    ],
)
def test_nothing_is_left_running(tree, how, when):
    """In each case supervisord stops the programs, so CI has only one of them."""
    tree.ensure_up(when)
    processes = tree.processes
    assert processes

    if how == "kill -9":
        os.kill(tree.pid, signal.SIGKILL)
        wait_until(lambda: all(has_ended(process.pid) for process in processes))
    else:
        tree.interrupt() if how == "Ctrl-C" else tree.make("down").check_returncode()
        assert all(has_ended(process.pid) for process in processes)
        assert not (tree.path / ".local" / "run.env").exists()
    tree.wait_ended()

    assert "Traceback" not in tree.log.read_text()


@pytest.mark.release
def test_a_server_that_refuses_the_platform_is_named_at_the_end(tree: Tree) -> None:
    """With its address and the reason, without the password, and within seconds."""
    tree.make("down")
    tree.wait_ended()
    address = f"redis://:hunter2@127.0.0.1:{Ports().take(19_900)}/0"
    ended = tree.run("env", f"BROKER_URL={address}", "make", "up")
    assert ended.returncode != 0
    assert f"Sekali: BROKER_URL {address.replace('hunter2', '[hidden]')} is refused" in ended.stderr
    assert "hunter2" not in ended.stdout + ended.stderr
    assert "Traceback" not in ended.stdout + ended.stderr
