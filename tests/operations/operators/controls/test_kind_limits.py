"""The rate limit and the concurrency limit of a kind."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from io import StringIO
from itertools import pairwise

import pytest
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models import F
from django.test import Client as Browser

from operations.api.kind_control_views import KindChange
from operations.engine.broker import get_broker
from operations.models import Attempt, AuditEntry, KindControl, Operation, RateStart
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.controls import kind_controls
from tests.lab.processes import Stack
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.api.client import Client
from tests.operations.operators.controls.scripted_kind import KIND, change, claimed, pending
from tests.operations.store.steps import pull

pytestmark = pytest.mark.slow

database_only = pytest.mark.usefixtures("database")


@database_only
def test_no_worker_is_woken_for_a_kind_at_its_limit(broker: ValkeyServer) -> None:
    change(max_running=1)
    first, second = pending(publish=False), pending(publish=False)
    dispatcher = Dispatcher(get_broker())
    assert dispatcher.round() == 1
    assert claimed(first)
    broker.flush()
    assert not claimed(second)
    assert dispatcher.round() == 0


@database_only
def test_a_rate_holds_with_any_number_of_workers(broker: ValkeyServer) -> None:
    """Four of them share one rate."""
    for _ in range(12):
        pending(publish=False)
    change(rate=0.001)

    def work(_worker):
        try:
            return pull(KIND) is not None
        finally:
            connection.close()

    def started_after(seconds):
        RateStart.objects.update(until=F("until") - timedelta(seconds=seconds))
        with ThreadPoolExecutor(4) as workers:
            return sum(workers.map(work, range(4)))

    assert [started_after(seconds) for seconds in (0, 500, 501, 500, 100_000)] == [1, 0, 1, 0, 1]


@pytest.mark.django_db
@pytest.mark.parametrize(
    "values",
    [
        *({"rate": rate} for rate in (0, -1, 1e-9, 1e7, float("nan"), float("inf"), -float("inf"))),
        *({"max_running": number} for number in (0, -1, 10**7)),
    ],
)
def test_a_limit_out_of_bounds_is_refused(values: dict[str, float]) -> None:
    """It changes nothing."""
    with pytest.raises(ValueError, match="least"):
        change(**values)
    assert not AuditEntry.objects.exists()


#: Texts that some parsers accept as numbers, and that are no rates.
NO_RATES = ["nan", "NaN", "inf", "-inf", "Infinity", "1e400", "1e5", "0x1", "1_0", "٣", "+1"]
NO_RATES += [
    "-1",
    "0",
    "-0.0",
    "1e-300",
    "0.0000001",
    ".5",
    "5.",
    "",
    " 1",
    "9" * 400,
    "5/week",
    "[1]",
]


@pytest.mark.in_ci("nan", "inf", "1e5", "1_0")
@pytest.mark.django_db
@pytest.mark.parametrize("text", NO_RATES)
def test_only_a_plain_number_is_a_rate_in_a_text(text: str) -> None:
    """On the command line, in the admin, and in a string over HTTP."""
    for option in ("rate", "max-running"):
        with pytest.raises(CommandError, match=r"plain number|east"):
            call_command("sekali", "tasks", "limit", KIND, f"--{option}={text}", "--reason=r")
    kind_controls.create_missing_rows()
    browser = Browser()
    browser.force_login(User.objects.create(username="c", is_staff=True, is_superuser=True))
    address = f"/admin/operations/kindcontrol/{KindControl.objects.get(kind=KIND).pk}/change/"
    for name in ("rate", "max_running"):
        if text.strip() not in ("", "1"):  # the form strips its fields, and they may be empty
            answer = browser.post(address, {"accepting": "on", name: text, "reason": "r"})
            assert answer.status_code == 200
            assert b"errorlist" in answer.content
        field = KindChange(data={name: text, "reason": "r"})
        assert not field.is_valid()
        assert name in field.errors
    assert not AuditEntry.objects.exists()


@pytest.mark.django_db
@pytest.mark.parametrize("value", [True, False, [], {}, 0, -1, 10**7, 10**400, 1e-9])
def test_only_a_plain_number_is_a_rate_in_json(value: object) -> None:
    change = KindChange(data={"rate": value, "reason": "r"})
    assert not change.is_valid()
    assert "rate" in change.errors


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("text", "rate"), [("5", 5), ("0.5", 0.5), ("0.001", 0.001), ("none", None)]
)
def test_a_plain_number_is_a_rate(text: str, rate: float | None) -> None:
    change(rate=7)
    call_command(
        "sekali", "tasks", "limit", KIND, f"--rate={text}", "--reason=r", stdout=StringIO()
    )
    assert KindControl.objects.get(kind=KIND).rate == rate


def test_no_more_than_the_limit_run_at_once(stack: Stack, client: Client) -> None:
    """Though there are twice as many processes."""
    stack.scale_workers(2)
    change(max_running=2, paused=True)  # slow requests would never make two wait at once
    ids = [client.post(body={"script": ["sleep:0.3"]}).json()["id"] for _ in range(10)]
    change(paused=False)
    most = 0

    def all_done() -> bool:
        nonlocal most
        most = max(most, Operation.objects.filter(state="running").count())
        return Operation.objects.filter(id__in=ids, state="done").count() == len(ids)

    wait_until(all_done, timeout=40)
    assert most <= 2
    # This process may have been stalled while two ran, so the history must show that they did.
    attempts = Attempt.objects.filter(operation__in=ids).order_by("started_at")
    assert any(later.started_at < earlier.finished_at for earlier, later in pairwise(attempts))
