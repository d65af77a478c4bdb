"""Functions as operations: enqueueing them, and their handles."""

import enum
import inspect
import subprocess
import sys
import uuid
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import pydantic
import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group, User
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.utils import timezone

from operations import (
    InvalidKey,
    KeyReused,
    NotAccepting,
    OperationFailed,
    OperationNotFound,
    QuotaUsedUp,
    Refused,
    operation,
)
from operations.definitions import invocation
from operations.engine import enqueueing
from operations.formats.choices import State
from operations.models import DeadLetter, IdempotencyRecord, KindControl, Operation
from operations.store.claiming import claims
from tests.operations.definitions.declared import Input, deploy, run
from tests.operations.store.steps import claim, in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


def send_receipt(order_id: int, total: Decimal = Decimal(1)) -> Decimal:
    if order_id < 0:
        raise Refused("no_order")
    return total / order_id


@pytest.fixture
def receipt():
    return operation(max_retries=0)(send_receipt)


@pytest.fixture
def servers(database, broker, locks):
    """Real commits, for tests that run an attempt."""


def echo_of(hint, name="test.echo"):
    def echo(value: hint) -> hint:
        return value

    return operation(name)(echo)


class Colour(enum.Enum):
    RED = 1


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal
    colours: list[Colour] = field(default_factory=list)


@dataclass
class Square:
    side: int
    area: int = field(init=False)

    def __post_init__(self):
        self.area = self.side**2


class Point(NamedTuple):
    x: int
    day: date


class Address(pydantic.BaseModel):
    since: date


class Row(TypedDict):
    total: Decimal


TYPED = [
    (Decimal, Decimal("9.50")),
    ("uuid.UUID | None", uuid.UUID(int=7)),
    (int, 10**30),
    (float, 1e300),
    (bytes, b"\x00\xff\xfe"),
    (timedelta, timedelta(days=-400, microseconds=1)),
    (datetime, datetime(2030, 7, 1, tzinfo=ZoneInfo("Europe/Berlin"))),
    (Colour, Colour.RED),
    (str, State.DONE),
    (list[Line], [Line(Decimal(2), [Colour.RED])]),
    (dict[int, tuple[date, ...]], {2: (date.max,), 1: ()}),
    (frozenset[int], frozenset({1})),
    (Square, Square(3)),
    (Point, Point(1, date.min)),
    (Address, Address(since=date.min)),
    (Row, {"total": Decimal(1)}),
    (dict, {"$model": ["auth.user", 1]}),
]


def test_arguments_and_results_keep_their_types(servers):
    for n, (hint, value) in enumerate([*TYPED, (Group, Group.objects.create(name="g"))]):
        echo = echo_of(hint, f"test.echo{n}")
        row = run(echo.enqueue(value).id)
        assert repr(invocation.load(echo.kind, row)) == repr({"value": value})
        assert echo.get(str(row.pk)).wait() == value


@pytest.mark.quick
@pytest.mark.parametrize(
    "value",
    [Decimal(1), "1", (1, {2}), datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("CET"))],
)
def test_an_argument_arrives_as_it_was_sent_whatever_the_annotation_allows(db, value):
    echo = echo_of(Any)
    echo.enqueue(value)
    assert repr(invocation.load(echo.kind, Operation.objects.get())["value"]) == repr(value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        *((int, wrong) for wrong in ("7", True, None, 1.5)),
        *((Any, wrong) for wrong in (object(), print, iter([1]), float("nan"), ["\x00"], "\ud800")),
        (Decimal, 1.5),
        (date, timezone.now()),
        (list[int], [1, "2"]),
        (Line, Line("2")),
        (Row, {"total": "x"}),
        (Group, 1),
        pytest.param(str, "x" * 300_000, id="large"),
    ],
)
def test_a_wrong_argument_is_named_before_any_query(hint, value):
    with pytest.raises((TypeError, ValueError), match="'value'"):
        echo_of(hint).enqueue(value)


@pytest.mark.quick
def test_a_wrong_call_raises(receipt):
    with pytest.raises(TypeError, match="order_id"):
        receipt.enqueue()
    with pytest.raises(TypeError, match="oder_id"):
        receipt.enqueue(oder_id=1)
    with pytest.raises(ImproperlyConfigured, match="stored by name"):
        operation(lambda *ids: ids)


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("key", ""),
        ("key", 1.5),
        ("run_after", 5),
        ("run_after", timezone.now().replace(tzinfo=None)),
        ("run_after", timedelta.max),
        ("priority", 10**6),
        ("scope", "\x00"),
        ("owner", User()),
        ("owner", Group(pk=1)),
    ],
)
def test_a_wrong_option_raises(receipt, option, value):
    with pytest.raises((TypeError, ValueError), match=option):
        receipt.using(**{option: value})


def test_start_up_finds_tasks_modules_and_task_queues(tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(
        "from operations import operation\n@operation\ndef job(ids: list[int]): ..."
    )
    script = f"""
import sys, django
from django.conf import settings
sys.path.append({str(tmp_path)!r})
settings.configure(
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "operations", "locks",
                    "shop"],
    TASKS={{"default": {{"BACKEND": "operations.django_tasks.Backend"}}}},
)
django.setup()
from operations.definitions import registry
registry.get("shop.tasks.job"), registry.get("tasks.default.default")
assert "pydantic" not in sys.modules
from operations import UnknownKind, testing
try:
    testing.enqueued("shop.unknown")
except UnknownKind:
    assert "operations.celery" not in sys.modules
else:
    raise AssertionError
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_it_stays_a_function():
    function = operation(send_receipt)
    assert function(2, Decimal(3)) == Decimal("1.5")
    assert function.kind.name == f"{__name__}.send_receipt"
    assert inspect.signature(function) == inspect.signature(send_receipt)


@pytest.mark.quick
def test_keys_are_separate_for_each_owner_and_scope(db, receipt):
    user, keyed = User.objects.create(), receipt.using(key="k")
    callers = [keyed.using(owner=o, scope=s) for o in (None, user) for s in (None, "a", "b")]
    handles = [caller.enqueue(1) for caller in callers]
    assert len(set(handles)) == 6
    assert [caller.enqueue(order_id=1, total=Decimal("1.0")) for caller in callers] == handles
    with pytest.raises(KeyReused):
        keyed.enqueue(2)
    assert receipt.enqueue(1) != receipt.enqueue(1)


@pytest.mark.parametrize("key", [0, 7, uuid.UUID(int=7)])
def test_a_primary_key_serves_as_a_key(db, receipt, key):
    assert receipt.using(key=key).enqueue(1) == receipt.using(key=str(key)).enqueue(1)


@pytest.mark.quick
def test_options_reach_the_rows(db):
    job = operation(resource="order:{order_id}:{total}")(send_receipt)
    user, later = User.objects.create(), timedelta(days=3)
    enqueuer = job.using(owner=user, scope="s").using(priority=10, run_after=later)
    for handle in (enqueuer.enqueue(7), *enqueuer.enqueue_many([{"order_id": 7}])):
        row = Operation.objects.get(pk=handle.id)
        assert (row.owner, row.scope, row.priority, row.resource) == (user, "s", 10, "order:7:1")
        assert (row.not_before - row.created_at, row.asleep, row.sent_at) == (later, True, None)
    overdue = job.using(run_after=timezone.now() - later).enqueue(1)
    assert not Operation.objects.get(pk=overdue.id).asleep


def test_a_kind_with_a_serializer_takes_its_fields(db):
    job = operation(serializer=Input)(lambda *_: None)
    job.enqueue(name="a")
    assert Operation.objects.get().payload == {"name": "a", "count": 1, "tags": []}
    with pytest.raises(ValueError, match="name"):
        job.enqueue()


@pytest.mark.production_timeouts
def test_enqueueing_needs_no_broker(database, broker, receipt, settings):
    settings.SEKALI_PUBLISH_PAUSE = 0.001
    broker.stop()
    assert receipt.enqueue(1).state == Operation.objects.get().state == "pending"


@pytest.mark.quick
def test_wait_says_how_it_ended(servers, receipt):
    failed, dead, cancelled = map(receipt.enqueue, (-1, 0, 1))
    for timeout in (0.01, timedelta(milliseconds=10)):
        with pytest.raises(TimeoutError):
            failed.wait(timeout=timeout)
    run(failed.id)
    run(dead.id)
    assert cancelled.cancel()
    assert not failed.cancel()
    for state, handle in {"failed": failed, "dead": dead, "cancelled": cancelled}.items():
        with pytest.raises(OperationFailed, match=state) as raised:
            handle.wait()
        assert raised.value.state == handle.state == state
    assert (failed.error["code"], failed.result, failed.progress) == ("no_order", None, None)
    for id in ("nonsense", uuid.uuid4(), echo_of(int).enqueue(1).id):
        with pytest.raises(OperationNotFound):
            receipt.get(id)


@pytest.mark.quick
def test_find_returns_the_operation_of_a_key_and_starts_none(db, receipt):
    user = User.objects.create_user("ada")
    callers = [{}, {"owner": user}, {"scope": "a"}, {"owner": user, "scope": "a"}]
    for options in callers:
        assert receipt.using(**options).find(7) is None
        handle = receipt.using(key="7", **options).enqueue(1)
        assert receipt.using(**options).find(7) == handle
    assert receipt.find("8") is None
    assert echo_of(int).find(7) is None
    renamed = operation("test.renamed", aliases=["test.old"])(send_receipt)
    old = renamed.using(key="old").enqueue(1)
    IdempotencyRecord.objects.filter(key="old").update(kind="test.old")
    assert renamed.find("old") == old
    for key in (None, "", "two words"):
        with pytest.raises(InvalidKey):
            receipt.find(key)
    assert Operation.objects.count() == len(callers) + 1
    assert not IdempotencyRecord.objects.filter(replays__gt=0).exists()


def test_wait_raises_only_in_the_transaction_that_enqueued(servers, receipt):
    committed = receipt.enqueue(1)
    with transaction.atomic():
        for handle in (receipt.enqueue(1), *receipt.enqueue_many([{"order_id": 1}])):
            with pytest.raises(RuntimeError, match="transaction"):
                receipt.get(handle.id).wait()
        worker, _ = in_thread(lambda: run(committed.id))
        assert committed.wait() == 1
        transaction.set_rollback(True)
    worker.join()
    assert Operation.objects.count() == 1


@pytest.mark.quick
def test_enqueue_many_reads_in_batches_and_stores_all_or_none(db, receipt, monkeypatch):
    monkeypatch.setattr(enqueueing, "BATCH", 3)
    handles = receipt.enqueue_many({"order_id": Operation.objects.count()} for _ in range(7))
    rows = Operation.objects.order_by("seq")
    assert [row.payload["order_id"] for row in rows] == [0, 0, 0, 3, 3, 3, 6]
    assert [handle.id for handle in handles] == [row.pk for row in rows]
    assert handles[-1:][0].state == "pending"
    with pytest.raises(ValueError, match="order_id"):
        receipt.enqueue_many({"order_id": n} for n in (1, 2, 3, 4, "5"))
    assert not receipt.enqueue_many([])
    assert Operation.objects.count() == 7


@pytest.mark.parametrize("unique", ["", "{order_id}"])
@pytest.mark.parametrize("wrong", [{"order_id": "5"}, {"oder_id": 5}, 5])
def test_enqueue_many_says_which_item_is_wrong(db, monkeypatch, unique, wrong):
    monkeypatch.setattr(enqueueing, "BATCH", 3)
    receipt = operation("test.receipt", unique=unique)(send_receipt)
    with pytest.raises((TypeError, ValueError), match="at index 4"):
        receipt.enqueue_many([*({"order_id": n} for n in range(4)), wrong, {"order_id": 6}])
    assert not Operation.objects.exists()


def test_enqueue_many_respects_quotas_and_a_stopped_kind(db, receipt, settings):
    settings.SEKALI_OWNER_OPEN = 1
    with pytest.raises(QuotaUsedUp):
        receipt.using(owner=User.objects.create()).enqueue_many([{"order_id": 1}] * 2)
    KindControl.objects.create(kind=receipt.kind.name, accepting=False)
    with pytest.raises(NotAccepting):
        receipt.enqueue(1)
    with pytest.raises(NotAccepting):
        receipt.enqueue_many([{"order_id": 1}])
    assert not Operation.objects.exists()


@pytest.mark.quick
def test_unique_merges_only_into_an_operation_that_has_not_started(servers):
    job = operation(unique="order:{order_id}")(send_receipt)
    first = job.enqueue(0)
    assert first == job.enqueue(0, Decimal(5)) != job.using(scope="other").enqueue(0)
    assert run(first.id).state == "pending"  # waits for its retry
    second = job.enqueue(0)
    assert run(first.id).attempts == 2
    assert claims.drop_unique_key(claim(second.id, job.kind.name).row)
    assert len({first, second, job.enqueue(0)}) == 3


def test_a_merged_operation_cannot_start_before_the_caller_commits(servers):
    job = operation(unique="all")(send_receipt)
    job.enqueue(1)

    def free_rows():
        rows = Operation.objects.select_for_update(skip_locked=True)
        thread, answers = in_thread(transaction.atomic(lambda: len(rows)))
        thread.join()
        return answers

    with transaction.atomic():
        assert free_rows() == [1]
        job.enqueue(1)
        assert free_rows() == [0]


def test_overlapping_bulks_of_a_unique_kind_neither_fail_nor_deadlock(servers, monkeypatch):
    monkeypatch.setattr(
        "operations.store.accepting.unique_values.PATIENCE", 120
    )  # for a slow machine
    job = operation(unique="{order_id}")(send_receipt)
    items = [{"order_id": n // 2} for n in range(60)]
    runs = [in_thread(lambda s=step: job.enqueue_many(items[::s])[::s]) for step in (1, -1)]
    for thread, _ in runs:
        thread.join()
    assert runs[0][1] == runs[1][1]
    assert Operation.objects.count() == 30


def test_a_changed_signature_defers_new_arguments_and_reports_missing_ones(servers):
    id = echo_of(int).enqueue(1).id
    deploy(None, lambda: None, "test.echo")
    row = run(id)
    assert (row.state, row.attempts, row.deferrals) == ("pending", 0, 1)
    deploy(None, lambda value, more: value + more, "test.echo")
    assert run(id).state == "dead"
    assert "'more'" in DeadLetter.objects.get().message


def test_an_argument_survives_the_move_of_its_class(db):
    echo = echo_of(Line)
    echo.enqueue(Line(Decimal(2)))
    row = Operation.objects.get()
    row.validated = row.validated.replace(__name__, "gone")
    assert invocation.load(echo.kind, row) == {"value": Line(Decimal(2))}


def test_the_queries_of_an_async_handler_share_its_transaction(servers):
    @operation
    async def create(claim, name: str) -> str:
        await Group.objects.acreate(name=name)
        assert claim.attempt > 1
        return name

    handle = async_to_sync(create.aenqueue)("async")
    assert run(handle.id).state == "pending"
    assert not Group.objects.filter(name="async").exists()
    run(handle.id)
    assert Group.objects.filter(name=handle.wait()).exists()


USAGE = """
from typing import Any, assert_type
from operations import Claim, operation

@operation
def bare(order: int) -> str: return ""
@operation("named", max_retries=1)
async def named(claim: Claim, order: int) -> str: return ""
@operation(unique="x")
def loose(anything: Any, order: int) -> None: ...

assert_type(bare(1), str)
assert_type(bare.enqueue(1).wait(), str)
assert_type(named.using(priority=1).enqueue(order=1).wait(), str)
loose.enqueue("a", 1)
bare.enqueue("1")  # type: ignore[arg-type]
bare.using(key="k").enqueue()  # type: ignore[call-arg]
named.enqueue(order="1")  # type: ignore[arg-type]

@operation(batch=10, batch_wait=0.5, max_retries=1)
def many(orders: list[int]) -> list[str]: return []
@operation("quiet", batch=10)
async def quiet(orders: list[int]) -> None: ...

assert_type(many([1]), list[str])
assert_type(many.using(key="k").enqueue(1).wait(), str)
assert_type(many.using(priority=1).enqueue_many([1])[0].wait(), str)
assert_type(quiet.enqueue(1).wait(), None)
many.enqueue([1])  # type: ignore[arg-type]
quiet.enqueue_many(["1"])  # type: ignore[list-item]

async def fetch(key: str) -> int: return 1

async def steps(claim: Claim) -> None:
    assert_type(await claim.acall("a", fetch), int)
    assert_type(await claim.acall("b", lambda key: fetch(key)), int)
    assert_type(await claim.acall("c", lambda key: key.split()), list[str])
    assert_type(await claim.astep("d", fetch, key="k"), int)
    assert_type(await claim.astep("e", bare, 1), str)
    assert_type(await (await named.aenqueue(1)).await_result(timeout=5), str)
    await claim.astep("f", fetch, 1)  # type: ignore

from locks import Lease, leased

@leased("a", ttl=1)
def alone(order: int) -> str: return ""
@leased("a", ttl=1)
def fenced(order: int, *, copies: int, lease: Lease) -> str: return ""
@leased("a", ttl=1, if_held="skip")
def skipping(order: int) -> str: return ""

assert_type(alone(order=1), str)
assert_type(fenced(1, copies=2), str)
assert_type(skipping(1), str | None)
alone("1")  # type: ignore[arg-type]
"""


@pytest.mark.release
def test_mypy_checks_the_arguments(tmp_path):
    """An ignore comment without its error fails too."""
    config = tmp_path / "mypy.ini"
    modules = "operations,operations.calling.*,operations.engine.*,locks,locks.leases.*"
    config.write_text(
        f"[mypy]\nwarn_unused_ignores = 1\nfollow_imports = skip\ncache_dir = {tmp_path}\n"
        "no_site_packages = 1\n"
        f"[mypy-{modules},operations.running.attempts.claim,operations.definitions.*]\n"
        "follow_imports = silent\n"
    )
    command = [sys.executable, "-m", "mypy", "--config-file", config, "-c", USAGE]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
