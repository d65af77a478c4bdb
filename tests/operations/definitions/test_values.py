"""Values arrive as they were sent: as arguments, results, results of steps, and signals."""

import itertools
import json
import sys
import threading
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from random import Random
from types import MappingProxyType, ModuleType
from typing import Annotated, Any, TypedDict

import pydantic
import pytest
from django.contrib.auth.models import Group, User
from django.utils.translation import gettext_lazy
from rest_framework import serializers

from operations import operation
from operations.calling.submission import submit
from operations.definitions import encoding, invocation, payload, records, registry
from operations.models import DeadLetter, Operation
from operations.operators.erasure import personal_data
from operations.store.ended import dead_letters
from operations.testing import drain
from tests.operations.definitions.declared import deploy, schema
from tests.operations.definitions.records import SECRET, STANDARD, Colour, record, state
from tests.operations.running.attempts.running import failures, row

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


class Price(pydantic.BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda n: n * 100)]
    key: pydantic.SecretStr = pydantic.SecretStr(SECRET)


def returning(value, hint=Any):
    def give() -> hint:
        return value

    handle = operation("t.give")(give).enqueue()
    drain(raise_errors=False)
    return handle


def taking(hint, **default):
    def take(value: hint): ...

    take.__defaults__ = tuple(default.values())
    return operation("t.take")(take)


def received(job):
    return invocation.load(job.kind, Operation.objects.get())["value"]


def check_every_direction(hint, value, name):
    seen = {}

    def give() -> hint:
        return value

    @operation(name, atomic=False)
    def relay(claim, argument: hint) -> hint:
        seen["argument"] = argument
        seen["step"] = claim.step("step", give)
        seen["signal"] = claim.wait_for("signal")
        return value

    handle = relay.enqueue(value)
    handle.signal("signal", value)
    drain()
    assert row(handle).state == "done", failures()
    seen["result"] = handle.wait()
    for direction, arrived in seen.items():
        assert state(arrived) == state(value), direction
    assert SECRET not in json.dumps([row(handle).payload, row(handle).result])


@pytest.mark.in_ci("0")
@pytest.mark.parametrize("seed", range(20))
def test_random_records_arrive_as_they_were_sent(db, seed):
    random = Random(seed)
    for n in range(12):
        hint, value = record(random)
        if n % 3 == 0:
            hint, value = list[hint] | None, [value]
        check_every_direction(hint, value, f"t.relay{n}")


def test_bare_values_arrive_as_they_were_sent(db):
    for n, (hint, value) in enumerate(STANDARD):
        check_every_direction(hint, value, f"t.relay{n}")


def test_a_result_is_validated_once_and_rest_sees_no_secret(db):
    handle = returning(Price(cents=5), Price)
    assert (handle.wait().cents, handle.result.key.get_secret_value()) == (500, SECRET)
    assert row(handle).result == {"cents": 500, "key": "**********"}


def test_the_result_of_an_earlier_release_is_parsed_by_its_annotation(db):
    handle = returning([Decimal("9.50")], list[Decimal])
    Operation.objects.update(returned=None)
    assert handle.wait() == [Decimal("9.50")]


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Annotated[int, pydantic.AfterValidator(lambda n: n * 100)], 500, 500),
        (Any, {"b": Decimal(1), "a": (2,)}, {"b": Decimal(1), "a": (2,)}),
        (dict, {"b": Decimal(1)}, {"b": Decimal(1)}),
        (list, [Decimal(1)], [Decimal(1)]),
        (list[Price], (Price(cents=n) for n in [5]), [Price(cents=5)]),
        (list[int], range(2), [0, 1]),
        (Decimal, "9.50", Decimal("9.50")),
        (Price, {"cents": 5}, Price(cents=5)),
        (int, "many", "many"),
    ],
)
def test_a_result_follows_its_annotation_where_it_can(db, hint, value, expected):
    assert repr(returning(value, hint).wait()) == repr(expected)


def test_a_result_that_cannot_be_restored_is_json(db):
    class Report(pydantic.BaseModel):
        rows: int
        _lock = pydantic.PrivateAttr(default_factory=threading.Lock)

    group = Group.objects.create()
    handle = returning([group])
    assert handle.wait() == [group]
    Group.objects.all().delete()
    assert handle.result == [group.pk]
    assert invocation.store_result(Report(rows=1)) == ({"rows": 1}, None)


def test_a_parent_reads_the_results_of_its_children_without_queries(db, django_assert_num_queries):
    child = operation("t.child")(lambda: Price(cents=5))

    @operation("t.parent", atomic=False)
    def parent(claim):
        children = claim.map("children", child, [{}, {}])
        with django_assert_num_queries(0):
            return [each.result.cents for each in children]

    handle = parent.enqueue()
    drain()
    assert handle.wait() == [500, 500]


def test_erasure_removes_a_result_in_both_forms(db):
    user = User.objects.create(username="a")
    handle = operation("t.key")(lambda: Price(cents=5)).using(owner=user).enqueue()
    drain()
    assert SECRET in row(handle).returned
    personal_data.erase(user.pk)
    assert (row(handle).returned, handle.wait()) == (None, None)


def test_an_edit_keeps_the_other_arguments_and_never_passes_a_mask(db):
    @operation("t.pay")
    def pay(price: Price, note: str): ...

    stored = row(pay.enqueue(Price(cents=5), "a"))
    edited = payload.revalidate(pay.kind, stored, stored.payload | {"note": "b"})
    assert edited.data == {"price": Price(cents=5), "note": "b"}
    with pytest.raises(serializers.ValidationError, match="with the secret"):
        payload.revalidate(pay.kind, stored, {"price": {"cents": 6, "key": "*" * 10}, "note": ""})


@pytest.mark.parametrize("value", [{"cents": 5, "key": SECRET}, Price(cents=5)])
def test_a_submitted_secret_reaches_only_the_handler(db, value):
    job = taking(Price)
    submit("t.take", key="k", data={"value": value})
    assert received(job) == Price(cents=5)
    assert SECRET not in json.dumps(Operation.objects.get().payload)


def test_different_secrets_name_different_resources(db):
    job = operation("t.sync", resource="account:{token}")(lambda token: len(token) > 0)
    a, b, again = (row(job.enqueue(pydantic.SecretStr(SECRET + x))).resource for x in "aba")
    assert a == again != b
    assert SECRET not in a


def test_another_process_finds_the_classes(monkeypatch):
    values = [value for _, value in STANDARD]
    stored = json.dumps(encoding.encode(values))
    monkeypatch.setattr(records, "_classes", {})
    assert encoding.decode(json.loads(stored)) == values


class Tags(TypedDict):
    tags: list[str]


@dataclass
class Loose:
    ids: list[int]
    note: str = None


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        *((list[int], given, [0, 1]) for given in ((0, 1), range(2), {0: 0, 1: 1}.keys(), {0, 1})),
        (tuple[int, Decimal], [1, 2], (1, Decimal(2))),
        (set[int] | None, [1], {1}),
        (list[int] | tuple[int, ...], (1,), (1,)),
        (str, gettext_lazy("a text"), "a text"),
        (dict[str, list[str]], MappingProxyType({"a": (gettext_lazy("b"),)}), {"a": ["b"]}),
        (Annotated[list[int], pydantic.Field(min_length=1)], (1,), [1]),
        (Tags, {"tags": ("a",)}, {"tags": ["a"]}),
        (Colour, "red", Colour.RED),
        (dict[str, list[Price]], {"a": [{"cents": 5}]}, {"a": [Price(cents=5)]}),
        (Loose, Loose((1,)), Loose((1,))),
        (list[Any], [Loose("unchecked")], [Loose("unchecked")]),
    ],
)
def test_a_value_with_one_obvious_meaning_is_accepted(db, hint, value, expected):
    job = taking(hint)
    job.enqueue(value)
    assert repr(received(job)) == repr(expected)


def test_a_queryset_serves_as_a_list(db):
    job, group = taking(list[int]), Group.objects.create()
    job.enqueue(Group.objects.filter(pk=group.pk).values_list("pk", flat=True))
    assert received(job) == [group.pk]


def test_a_default_of_none_allows_none(db):
    job = taking(list[str], value=None)
    job.enqueue(None)
    assert received(job) is None


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[int], ("7",)),
        (list[str], "ab"),
        (list[str], {"a": 1}),
        (list[str], None),
        (tuple[int, int], [1]),
        (tuple[int, int], {1, 2}),
        (Decimal, True),
        (int, gettext_lazy("7")),
        (Colour, "RED"),
        (list[Loose], [Loose(["7"])]),
        (Annotated[list[int], pydantic.Field(min_length=1)], ()),
    ],
)
def test_any_other_value_is_refused(hint, value):
    with pytest.raises(ValueError, match="'value'"):
        taking(hint).enqueue(value)


@pytest.fixture
def release(monkeypatch):
    """Replace the project's classes, as in a process of another release."""

    def define(make, module="shop_types", name="Refund", **fields):
        monkeypatch.setattr(records, "_classes", {})
        monkeypatch.setitem(sys.modules, "shop_types", ModuleType("shop_types"))
        monkeypatch.setitem(sys.modules, module, ModuleType(module))
        cls = make(name, fields)
        cls.__module__ = module
        setattr(sys.modules[module], name, cls)
        return cls

    return define


def as_dataclass(name, fields):
    return make_dataclass(
        name, [(n, int) if d is ... else (n, int, field(default=d)) for n, d in fields.items()]
    )


def as_model(name, fields):
    return pydantic.create_model(name, **{n: (int, default) for n, default in fields.items()})


@pytest.mark.parametrize("make", [as_dataclass, as_model])
@pytest.mark.parametrize("direction", ["argument", "signal"])
def test_a_field_that_the_worker_does_not_know_defers(db, release, make, direction):
    @operation("t.refund", atomic=False)
    def refund(claim, refunds=None):
        try:
            return [each.order for each in refunds or claim.wait_for("refunds")]
        except Exception:  # noqa: BLE001
            return "swallowed"

    def send(value):
        handle = refund.enqueue(value if direction == "argument" else None)
        handle.signal("refunds", value)
        return handle

    new = release(make, order=..., percent=100)
    whole, part = send([new(order=7)]), send([new(order=7), new(order=8, percent=10)])
    release(make, order=...)
    drain()
    assert whole.wait() == [7]
    assert (row(part).state, row(part).attempts) == ("pending", 0)
    assert "Refund has no field 'percent'" in row(part).deferred_why
    release(make, order=..., percent=100)
    drain(skip_waits=True)
    assert part.wait() == [7, 8]


class Line(TypedDict):
    sku: str


class NewerLine(Line, total=False):
    percent: int


def basket(line):
    return make_dataclass("Basket", [("lines", list[line]), ("percent", int, field(default=0))])


@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (lambda line: line, lambda _hint, line: line),
        (lambda line: dict[str, list[line]] | None, lambda _hint, line: {"a": [line]}),
        (basket, lambda hint, line: hint([line])),
    ],
    ids=["itself", "nested", "dataclass"],
)
@pytest.mark.parametrize(
    ("sender", "line", "state"),
    [
        (NewerLine, {"sku": "a", "percent": 10}, "pending"),
        (NewerLine, {"sku": "a"}, "done"),
        (Line, {"sku": "a", "percent": 10}, "done"),
    ],
    ids=["newer key", "left out", "known to neither"],
)
def test_a_key_that_the_workers_typed_dict_lacks_defers(db, hint, wrap, sender, line, state):
    handle = taking(sent := hint(sender)).enqueue(wrap(sent, line))
    del registry._kinds["t.take"]
    taking(known := hint(Line))
    if hint is basket:
        records.path_of(known)  # the stored class name now means the worker's class
    drain()
    assert row(handle).state == state, failures()
    assert ("TypedDict has no key" in row(handle).deferred_why) == (state == "pending")


def lines_of(**line):
    return schema(lines=schema(sku=serializers.CharField(), **line)(many=True))


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_field_that_the_workers_serializer_lacks_defers(db, is_nested):
    def release(**fields):
        return deploy(lines_of(**fields) if is_nested else schema(**fields), name="t.refund")

    def send(key, **fields):
        data = {"lines": [{"sku": "a"}, {"sku": "b", **fields}]} if is_nested else fields
        return submit("t.refund", key=key, data=data).operation["id"]

    percent = {"percent": serializers.IntegerField(default=100)}
    release(**percent)
    send("default"), send("spelt-out", percent=100), send("known-to-neither", colour="red")
    part = send("part", percent=10)
    received = release()
    drain()
    deferred = Operation.objects.exclude(state="done").get()
    assert (len(received), deferred.pk, deferred.attempts) == (3, part, 0)
    assert f"no field '{'lines.' * is_nested}percent'" in deferred.deferred_why
    received = release(**percent)
    drain(skip_waits=True)
    assert [(data["lines"][1] if is_nested else data)["percent"] for data in received] == [10]


@pytest.mark.parametrize("make", [as_dataclass, as_model])
def test_a_field_that_is_newer_than_the_value_needs_a_default(release, make):
    stored = encoding.encode(release(make, order=...)(order=7))
    release(make, order=..., percent=100)
    assert encoding.decode(stored).percent == 100
    release(make, order=..., percent=...)
    with pytest.raises(records.BadPayload, match="lacks 'percent'"):
        encoding.decode(stored)


def test_a_field_with_a_descriptor_keeps_its_value():
    class Cents:
        def __get__(self, instance, _owner):
            return 0 if instance is None else instance._cents

        def __set__(self, instance, value):
            instance._cents = value * 100

    @dataclass
    class Fee:
        cents: Cents = Cents()  # noqa: RUF009

    assert encoding.decode(encoding.encode(Fee(5))).cents == 500


def workflow(cls, hint):
    def reserve() -> hint:
        return [cls(order=7)]

    def handler(claim):
        try:
            (refund,) = claim.step("reserve", reserve)
        except Exception:  # noqa: BLE001
            return "swallowed"
        claim.sleep("pause", 60)
        return type(refund) is cls and refund.order

    deploy(None, handler, "t.flow", atomic=False)


@pytest.mark.parametrize("make", [as_dataclass, as_model])
@pytest.mark.parametrize("name", ["Refund", "Renamed"])
def test_the_annotation_of_a_step_finds_a_class_that_has_moved(db, release, make, name):
    workflow(release(make, order=...), Any)
    submit("t.flow", key="k", data={})
    drain()
    moved = release(make, "shop_refunds", name, order=...)
    workflow(moved, list[moved] | None)
    drain(skip_waits=True)
    assert Operation.objects.get().result == 7, failures()


def test_without_an_annotation_the_dead_letter_names_the_remedy(db, release):
    workflow(release(as_dataclass, order=...), Any)
    submit("t.flow", key="k", data={})
    drain()
    workflow(moved := release(as_dataclass, "shop_refunds", order=...), Any)
    drain(skip_waits=True, raise_errors=False)
    assert "available as Refund in shop_types" in DeadLetter.objects.get().message
    sys.modules["shop_types"].Refund = moved
    assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
    drain(skip_waits=True)
    assert Operation.objects.get().result == 7, failures()


def doubled(wrap=list):
    value = []
    for _ in range(40):
        value = wrap([value, value])
    return value


class Tree(pydantic.BaseModel):
    parts: Any


def circle():
    value = []
    value.append(value)
    return value


HUGE = {
    "text": lambda: "x" * 23_000_000,
    "shared": doubled,
    "model": lambda: doubled(lambda parts: Tree(parts=parts)),
    "repeated": lambda: ["x" * 100_000] * 100_000,
}
ENDLESS = {"range": lambda: range(10**9)}


@pytest.mark.parametrize("make", (HUGE | ENDLESS).values(), ids=HUGE | ENDLESS)
def test_huge_arguments_are_refused(settings, make):
    settings.SEKALI_PAYLOAD_LIMIT = 2000
    old = operation("t.old", serializer=schema(value=serializers.JSONField()))(lambda *_: None)
    for job in (taking(list[Any]), old):
        with pytest.raises(ValueError, match=r"SEKALI_PAYLOAD_LIMIT.*'value'"):
            job.enqueue(value=make())
        with pytest.raises(serializers.ValidationError, match="SEKALI_PAYLOAD_LIMIT"):
            submit(job.kind.name, key="k", data={"value": make()})


@pytest.mark.parametrize("letter", ["a", "я", "漢", "🙂"])
def test_arguments_are_measured_in_utf_8(db, settings, letter):
    settings.SEKALI_PAYLOAD_LIMIT = len('{"value":""}') + 1200
    job, largest = taking(str), letter * (1200 // len(letter.encode()))
    job.enqueue(value=largest)
    with pytest.raises(ValueError, match="SEKALI_PAYLOAD_LIMIT"):
        job.enqueue(value=largest + "a")


@pytest.mark.parametrize(
    "make", [*(HUGE | ENDLESS).values(), itertools.count], ids=[*HUGE, *ENDLESS, "generator"]
)
def test_a_huge_result_is_a_dead_letter(db, settings, make):
    settings.SEKALI_RESULT_LIMIT = 2000
    returning(make())
    assert "SEKALI_RESULT_LIMIT" in DeadLetter.objects.get().message


@pytest.mark.parametrize("make", [*HUGE.values(), circle], ids=[*HUGE, "circle"])
def test_a_huge_signal_or_result_of_a_step_is_refused(db, make):
    handle = operation("t.step", atomic=False)(lambda claim: claim.step("a", make)).enqueue()
    with pytest.raises(ValueError, match=r"262144|contains itself"):
        handle.signal("a", make())
    drain(raise_errors=False)
    assert "cannot be stored" in DeadLetter.objects.get().message


@pytest.mark.parametrize("item", [0, "", [], {}])
def test_counting_refuses_nothing_that_fits(item):
    value = {"a": [item] * 100}
    size = len(json.dumps(value, separators=(",", ":")))
    assert encoding.Writer(size).plain(value) == encoding.Writer(size).encode(value) == value
    with pytest.raises(encoding.TooLarge):
        encoding.Writer(size // 2).plain(value)
