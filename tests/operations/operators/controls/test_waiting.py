"""What the top of an operation's page and the last lines of the command say while it is pending."""

import io
import uuid
from collections.abc import Callable

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.utils.html import escape

from operations import operation
from operations.models import Operation
from operations.operators.diagnostics.figures import waiting
from operations.store.controls import kind_controls
from operations.store.ending import deferral
from operations.store.ending.ending_types import Defer
from operations.store.waiting import unknown_kinds
from tests.lab.accepting import accept, operator
from tests.lab.nodes import add_worker_for
from tests.operations.operators.dead_letters.dead import dead_letter
from tests.operations.store.steps import claim

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db,
    pytest.mark.usefixtures("own_kinds", "locks"),
]

KIND = "scripted.local"
NO_WORKER = f"no worker serves its queue {KIND}"


def why(id: uuid.UUID) -> list[str]:
    """The reasons that ``sekali calls show`` prints last. The page of the operation has them."""
    printed = io.StringIO()
    call_command("sekali", "calls", "show", str(id), stdout=printed)
    last = printed.getvalue().partition(" now pending")[2].splitlines()[1:]
    reasons = [line.strip().removeprefix("it waits: ") for line in last if "it waits" in line]
    client = Client()
    client.force_login(
        User.objects.get_or_create(username="chief", is_superuser=True, is_staff=True)[0]
    )
    with CaptureQueriesContext(connection) as queries:
        page = client.get(f"/admin/operations/operation/{id}/change/").text
    assert len(queries) < 30
    top = page.partition("Timeline")[0]
    assert top.count('class="headline"') == bool(reasons)
    for reason in waiting.reasons(Operation.objects.get(pk=id)) if reasons else ():
        assert escape(reason.headline) in top
    return reasons


def control(**values: object) -> None:
    kind_controls.change(KIND, operator(), "a test", **values)


def test_its_kind_is_paused_or_limited() -> None:
    """A limit is a reason only while it is reached."""
    first, id = accept(publish=False), accept(publish=False)
    control(paused=True, rate=0.001, max_running=1)
    assert why(id) == ["its kind is paused"]
    control(paused=False)
    assert why(id) == [NO_WORKER]
    claim(first)
    assert why(id) == [
        "its kind is limited to 1 at once",
        "its kind is limited to 0.001 attempts a second",
    ]
    control(rate=None, max_running=2)
    assert why(id) == [NO_WORKER]
    add_worker_for([KIND])
    assert why(id) == ["no worker has been free for it yet"]
    unknown_kinds.postpone(id, KIND)
    assert why(id) == ["a worker on its queue does not know its kind"]


def test_a_rate_is_named_only_while_it_holds_the_operation(supplier_fails) -> None:
    @operation("shop.order", rate="1/h", dependencies=["supplier"])
    def order() -> None: ...

    first, second = (accept("shop.order", publish=False) for _ in range(2))
    assert why(first) == ["no worker serves its queue shop.order"]
    claim(first, "shop.order")
    assert why(second) == ["its kind has the rate 1/h"]
    supplier_fails()
    assert why(second) == ["the circuit breaker of supplier is open"]


def test_the_circuit_breaker_of_a_dependency_is_open(supplier_fails: Callable[[], None]) -> None:
    """No worker has seen the operation yet: the dispatcher holds it back."""
    id = accept("scripted.sync", publish=False)
    supplier_fails()
    assert why(id) == ["the circuit breaker of supplier is open"]


def test_something_else_is_first_on_its_resource() -> None:
    """Another operation runs, an earlier one waits, or a dead one needs a decision."""
    first, second = (accept("scripted.fifo", publish=False, on="r") for _ in range(2))
    assert why(second) == [f"an earlier operation on its resource has not ended: id {first}"]
    row = claim(first, "scripted.fifo").row
    assert why(second) == [f"another operation runs on its resource: id {first}"]
    deferral.defer(row, Defer(60, "The supplier is recovering.", began=False))
    assert why(first) == ["its next attempt is not due yet"]

    dead = dead_letter("scripted.strict", on="s").operation_id
    strict = accept("scripted.strict", publish=False, on="s")
    other = accept("scripted.fifo", publish=False, on="s")
    assert why(strict) == [f"a dead operation on its resource needs a decision: id {dead}"]
    assert why(other) == ["no worker serves its queue scripted.fifo"]


def test_no_process_knows_its_kind() -> None:
    """A newer version may have accepted it."""
    id = accept(publish=False)
    Operation.objects.update(kind="no.such")
    assert why(id) == ["this version does not know its kind"]
