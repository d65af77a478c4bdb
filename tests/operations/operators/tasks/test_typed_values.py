"""What an operator types is what the task gets, and what a page prints can be typed back."""

import html
import json
import re
import typing
import uuid
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from typing import Any, Literal

import pytest
from django import forms
from django.core.management import CommandError, call_command
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import SecretStr
from rest_framework import serializers

from operations import operation, testing
from operations.admin.plain_number import Number, WholeNumber
from operations.celery.calls import codec
from operations.definitions.value_fields import ValueField, read_for
from operations.definitions.value_reader import Reader
from operations.definitions.value_text import printed
from operations.models import AuditEntry, Operation, ReplayRun
from operations.operators.search import argument_values
from operations.operators.tasks import finding
from operations.operators.tasks.describing import Call
from tests.lab.commands import command
from tests.lab.durable.console_tasks import SECRET, dead, task
from tests.lab.durable.typed_values import NONE, reader, stored
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST
from tests.operations.operators.dead_letters.pages import LETTERS, read

pytestmark = pytest.mark.slow

__all__ = ["chief", "staff", "task"]

seeded = settings(derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
ID, DAY = uuid.UUID("0b7e4d1c-5a52-4c0e-9f3b-6d2a8c71e9af"), date(2026, 4, 3)

LOOKALIKES = [
    "",
    "7",
    "None",
    "false",
    "NaN",
    '"a"',
    "'a'",
    " a  b ",
    "[1",
    '["a',
    'UUID("x")',
    "=1",
]
SIMPLE = {
    str: st.sampled_from([*LOOKALIKES, "19,90", "a\r\nb", "\ud800", "\0"]) | st.text(max_size=12),
    int: st.integers(),
    float: st.floats(),
    bool: st.booleans(),
    Decimal: st.decimals(places=2, allow_nan=False) | st.sampled_from([Decimal("1E+2")]),
    uuid.UUID: st.uuids(),
    date: st.dates(),
    time: st.times().map(lambda at: at.replace(fold=0)),
    datetime: st.datetimes(
        timezones=st.sampled_from([None, UTC, timezone(timedelta(hours=2))])
    ).map(lambda at: at.replace(fold=0)),
    bytes: st.binary(max_size=6),
}
ANYTHING = st.recursive(
    st.one_of(st.none(), *SIMPLE.values()),
    lambda item: st.lists(item, max_size=3) | st.dictionaries(SIMPLE[str], item, max_size=2),
    max_leaves=5,
)


@st.composite
def parameters_with_values(draw):
    cls = draw(st.sampled_from(list(SIMPLE)))
    some = SIMPLE[cls]
    annotation, default, values = draw(
        st.sampled_from(
            [
                (NONE, NONE, ANYTHING),
                (NONE, None, ANYTHING),
                (NONE, draw(some), some | st.none()),
                (cls, NONE, some),
                (cls, None, some | st.none()),
                (cls | int | None, NONE, some | st.integers() | st.none()),
                (list[cls], NONE, st.lists(some, max_size=3)),
                (dict[str, cls | None], NONE, st.dictionaries(SIMPLE[str], some, max_size=2)),
            ]
        )
    )
    return reader(annotation, default), draw(values)


@settings(seeded, max_examples=600)
@given(parameters_with_values())
def test_whatever_is_printed_can_be_typed_back(case):
    of_parameter, value = case
    text = printed(codec.encode(value, "json"))
    assert text.isprintable()
    assert repr(of_parameter.read(text)) == repr(value)
    editing = of_parameter.or_like(value).read
    (shown := ValueField(editing)).show(value)
    assert repr(ValueField(editing).clean(shown.initial.replace("\n", "\r\n"))) == repr(value)


@pytest.mark.release
@stored
def test_what_a_list_prints_finds_its_call_and_makes_the_same_one(task):
    got = []
    keep = task(sekali={"keep_arguments": True})(lambda x: got.append(x))  # noqa: PLW0108

    @settings(seeded, max_examples=40)
    @given(ANYTHING.filter(lambda value: not re.search(r"[0-9]{12}|\{", repr(value))))
    def check(value):
        row = Operation.objects.get(pk=keep.delay(value).id)
        line = Call(row).line
        assert line == argument_values.summary(row)
        for text in (
            line,
            f"x={argument_values.count_values(only(row), seconds=9).most_common('x', 1)[0][0]}",
        ):
            assert selects(row, text), text
        command("sekali", "tasks", "run", "shop.mail", f"--set={line}", "--reason=test")
        testing.drain()
        assert repr(got[-2:]) == repr([value, value])

    check()


def only(row):
    return Operation.objects.filter(pk=row.pk)


def selects(row, text):
    pairs = [argument_values.parse(text, [row.kind])]
    is_candidate = only(row).filter(argument_values.may_match(pairs)).exists()
    return is_candidate and argument_values.matches(row.kind, argument_values.named_of(row), pairs)


@pytest.mark.parametrize(
    ("annotation", "default", "text", "value"),
    [
        (NONE, True, "False", False),
        (NONE, True, "FALSE", False),
        (NONE, True, '"False"', "False"),
        (NONE, None, "['a', None]", ["a", None]),
        (NONE, "", "4711", "4711"),
        (NONE, 10, "null", None),
        (NONE, 10, "2.5", 2.5),
        (NONE, 10, "all", "all"),
        (NONE, 0.5, "2h", "2h"),
        (Decimal | SecretStr, 0, "19.90", Decimal("19.90")),
        ("Decimal | Money", NONE, "19.90", Decimal("19.90")),
        ("Decimal | Money", NONE, "5 EUR", "5 EUR"),
        (NONE, Decimal(0), "19.90", Decimal("19.90")),
        (NONE, DAY, "2026-04-03", DAY),
        *(
            (NONE, NONE, text, text)
            for text in ("2026-04-03", "1,2", "007", "NaN", "[a] b", "it's", "date.csv", "date(at)")
        ),
        (typing.Optional[date], NONE, "2026-04-03", DAY),  # noqa: UP045
        (date, NONE, "12/27/2026", date(2026, 12, 27)),
        (Decimal | None, 1.5, "19.90", Decimal("19.90")),
        (str | None, NONE, "4711", "4711"),
        (str | None, NONE, "None", None),
        (str, NONE, "None", "None"),
        (str, NONE, '["a', '["a'),
        (int | str, NONE, "7", 7),
        (Literal["1", "2"], NONE, "1", "1"),
        (typing.NewType("Code", str), NONE, "1", "1"),
        (uuid.UUID, NONE, ID.hex.upper(), ID),
        (list[Decimal], NONE, "[19.90, '1']", [Decimal("19.90"), Decimal(1)]),
        ("decimal.Decimal | None", NONE, "19.90", Decimal("19.90")),
        ("Optional[list[date]]", NONE, '["2026-04-03"]', [DAY]),
        ("any words", NONE, "7", 7),
        (Any, False, "true", True),
        (NONE, "all", 'int("7")', 7),
        (NONE, "auto", "False", False),
        (NONE, NONE, "[1, 2] are done", "[1, 2] are done"),
        (tuple[date, Decimal], NONE, '["2026-04-03", 1.10]', [DAY, Decimal("1.10")]),
        (StrEnum("Plan", {"BASIC": "1"}), NONE, "1", "1"),
    ],
)
def test_the_annotation_decides_and_then_the_default(annotation, default, text, value):
    assert repr(reader(annotation, default).read(text)) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "default", "text", "error"),
    [
        (Decimal, NONE, "19,90", "19.90 or 1990"),
        (NONE, 0.5, "0,5", "0.5 or 5"),
        (date | None, NONE, "03/04/2026", "2026-04-03 or 2026-03-04"),
        (datetime, NONE, "3/4/26 08:00", "2026-04-03 or 2026-03-04"),
        (Decimal | str, NONE, "1.10", r'Decimal\("1.10"\) or "1.10"'),
        (date | datetime, NONE, "2026-04-03", r"date\(.* or datetime\("),
        (NONE, False, "no", "True or False"),
        (list[str] | None, NONE, "ada@example.com", "a list"),
        (list[int], NONE, "[1, 2.5]", "a whole number"),
        *(
            (NONE, NONE, text, "Correct this value")
            for text in ("[1, 2,]", "[True, 'a'", "{1: 2}", "[Decimal(1)]")
        ),
        *(
            pytest.param(NONE, NONE, text, "Correct this value", id=text[:12])
            for text in ("['a'", "[1, 2", 'date("2026-13-01")', "9" * 5000, "[" * 900 + "]" * 900)
        ),
    ],
)
def test_what_is_ambiguous_or_mistyped_is_refused(annotation, default, text, error):
    with pytest.raises(forms.ValidationError, match=error):
        reader(annotation, default).read(text)


def test_a_serializer_gets_what_its_field_means():
    for field, text, data in [
        (serializers.CharField(), "7", "7"),
        (serializers.CharField(), '"a"', "a"),
        (serializers.CharField(), "None", "None"),
        (serializers.CharField(allow_null=True), "None", None),
        (serializers.DecimalField(5, 2), "19.90", "19.90"),
        (serializers.IntegerField(), "7", 7),
        (serializers.JSONField(default=True), "False", False),
    ]:
        assert repr(read_for(field, text)) == repr(data)
    with pytest.raises(forms.ValidationError, match="2026-04-03 or 2026-03-04"):
        read_for(serializers.DateField(input_formats=["%m/%d/%Y"]), "03/04/2026")


@pytest.mark.parametrize("field", [Number, WholeNumber])
def test_a_number_field_keeps_its_comma(field):
    assert 'type="text"' in field().widget.render("rate", 1)
    with pytest.raises(forms.ValidationError, match=r"1\.5 or 15"):
        field().clean("1,5")


@pytest.fixture
def bill(task):
    @task()
    def bill(to, amount: Decimal | None = None, day: date | None = None, send=True, token=""):
        raise ValueError(to, amount, day, send, token)

    return bill


@stored
def test_a_condition_takes_each_spelling_of_a_value(bill):
    at = datetime(2026, 4, 3, 8, tzinfo=UTC)
    for value, same, others in [
        (4711, ["to = 4711", "to=4711 ", "to==4711", "to=4711.0"], ['to="4711"', "to=04711"]),
        ("4711", ["to=4711", 'to="4711"'], ["to=4711.0"]),
        ("a@b.de", ['to="a@b.de"', "to == 'a@b.de'", "to = a@b.de"], ["to=A@b.de"]),
        (ID, [f"to={str(ID).upper()}", f"to={ID.hex}"], [f"to={uuid.UUID(int=1)}"]),
        (str(ID), [f"to={str(ID).upper()}"], []),
        ("aBcD" * 8, ["to=" + "abcd" * 8], []),
        (Decimal("19.90"), ["to=19.9", 'to="19.90"'], ["to=19.91", "to=19"]),
        (at, ["to=2026-04-03 10:00+02:00"], ["to=2026-04-03 08:00+02:00"]),
        ({"__type__": "money", "__value__": "5 EUR"}, ["to=5 EUR"], ["to=money"]),
        (True, ["to=True", "to=true"], ["to=1"]),
        ({"b": [DAY], "a": None}, ["to={'b': ['2026-04-03'], 'a': None}"], ["to={}"]),
    ]:
        row = Operation.objects.get(pk=bill.delay(value).id)
        assert [text for text in same + others if selects(row, text)] == same
        for text in same:
            assert row.pk in finding.find(text.partition("=")[2], limit=20).ids, text
    for text, error in {
        "amount=19,90": "19.90 or 1990",
        "day=03/04/2026": "2026-04-03 or 2026-03-04",
        "day=12/27/2026": "as 2026-12-27",
        "send=no": "True or False",
    }.items():
        with pytest.raises(forms.ValidationError, match=error):
            argument_values.parse(text, [row.kind])


@stored
def test_a_value_that_does_not_fit_its_parameter_is_selected_as_it_is_printed(task):
    @task()
    def remind(at: datetime, day: date): ...

    row = Operation.objects.get(pk=remind.delay(DAY, datetime(2026, 4, 3, 8, tzinfo=UTC)).id)
    for text in [*Call(row).line.split(", "), 'at="2026-04-03"', "day=2026-04-03T08:00:00+00:00"]:
        assert selects(row, text), text


@stored
def test_the_database_rules_out_calls_with_other_times_and_lists(bill):
    at = datetime(2026, 4, 3, 23, 50, 10, 500, tzinfo=UTC)
    bill.delay([at, at.time(), Decimal("1.10")])
    for text, count in {
        "2026-04-04 05:35:10.000500+05:45": 1,
        "2026-04-03 23:50:20+00:00": 0,
        "2026-05-03 23:50:10.000500+00:00": 0,
        "12:30": 0,
        "[7]": 0,
        "1": 0,
    }.items():
        assert Operation.objects.filter(argument_values.may_match([("to", text)])).count() == count


@stored
def test_an_edit_keeps_a_number_whose_default_is_text(task):
    @task()
    def export(customer="all"):
        raise ValueError

    export.delay(4711)
    edit = "sekali", "dead-letters", "edit", dead().pk, "--reason=test", "--dry-run"
    assert (
        command(*edit, "--set=customer=4712") == "customer = 4712 (int)\ncustomer: 4711 -> 4712\n"
    )


@stored
@pytest.mark.parametrize("sort", ["task", "operation"])
@pytest.mark.parametrize(
    ("old", "typed", "new"),
    [
        ("19,90", "19.90", "19.90"),
        ("19.00", "19.90", "19.90"),
        ("1234", "4321", "4321"),
        ("7", 'int("7")', 7),
        (19.5, "19.90", 19.9),
    ],
)
@pytest.mark.parametrize("name", ["amount", "password"])
@pytest.mark.parametrize("way", ["command", "form"])
def test_an_edit_keeps_the_type_of_an_argument_without_annotation(
    task, chief, way, name, old, typed, new, sort
):
    def book(amount=None, password=None):
        raise ValueError

    if sort == "task":
        task()(book).delay(**{name: old})
    else:
        operation("shop.book", max_retries=0)(book).enqueue(**{name: old})
    if way == "form":
        edited(chief, **{name: typed})
    else:
        command("sekali", "dead-letters", "edit", dead().pk, f"--set={name}={typed}", "--reason=r")
    payload = ReplayRun.objects.get().payload
    named = codec.decode(payload, "json")["kwargs"] if sort == "task" else payload
    assert repr(named[name]) == repr(new)


@stored
def test_a_confirmation_hides_what_the_page_of_the_call_would_hide(task, capsys):
    @task(sekali={"personal": ["email"]})
    def mail(text, email="", **more): ...

    @operation("shop.unlock")
    def unlock(pin: SecretStr, text: str = "") -> None: ...

    for kind, typed in [
        ("shop.mail", [f"email={SECRET}", f"text=To {SECRET}"]),
        ("shop.mail", [f'more={{"token": "{SECRET}"}}', f"text=Use {SECRET}"]),
        ("shop.unlock", [f"pin={SECRET}", f"text=Use {SECRET}"]),
    ]:
        with pytest.raises(CommandError, match="No call was made"):
            call_command("sekali", "tasks", "run", kind, *(f"--set={text}" for text in typed))
        assert capsys.readouterr().out.count(" = [hidden] (") == 2


@stored
def test_a_deep_argument_is_shown_matched_and_kept(bill, chief):
    deep = json.loads('{"a":' * 200 + "1" + "}" * 200)
    row = Operation.objects.get(pk=bill.delay(deep, day=DAY).id)
    assert selects(row, "day=2026-04-03")
    assert not selects(row, f"to={json.dumps(deep['a'])[:1900]}")
    assert "[hidden]" in Call(row).line
    assert repr(Reader().read(printed(deep))) == repr(deep)
    edited(chief, day="2026-05-01")
    assert json.loads(ReplayRun.objects.get().payload["args"]) == [deep]


def edited(chief, **changes):
    """Send the edit form of the newest dead call twice. Return its first values and its preview."""
    url = f"{LETTERS}{dead().pk}/edit/"
    shown = {field.name: field.value() or "" for field in chief.get(url).context["form"]}
    typed = shown | changes | {"decision-reason": "test"}
    preview = chief.post(url, typed)
    assert chief.post(url, typed | {"decision-shown": preview.context["shown"]}).status_code == 302
    return shown, html.unescape(preview.text)


@stored
def test_an_edit_keeps_the_types(bill, chief):
    bill.delay(ID, Decimal("19.90"), send="False")
    other = uuid.UUID(int=1)
    shown, preview = edited(chief, to=str(other), amount="20.10", day="2026-04-03", send="False")
    assert (shown["to"], shown["amount"], shown["send"]) == (str(ID), "19.90", '"False"')
    assert '<del>"False" (str)</del>' in preview
    assert "<ins>False (bool)</ins>" in preview
    payload = codec.decode(ReplayRun.objects.get().payload, "json")
    assert repr(payload["args"]) == repr([other, Decimal("20.10")])
    assert payload["kwargs"] == {"day": DAY, "send": False}


@stored
def test_the_command_that_edits_keeps_the_types(bill):
    bill.delay(ID)
    edit = "sekali", "dead-letters", "edit", dead().pk, "--reason=test", "--dry-run"
    assert command(*edit, "--set=amount=1.10").endswith('\namount: None -> Decimal("1.10")\n')
    assert command(*edit, f"--set=to={'0' * 32}").endswith(f'-> UUID("{uuid.UUID(int=0)}")\n')
    whole = json.dumps(codec.encode([DAY], "json"))
    _, changes = command(*edit, f"--set=args={whole}", "--json").splitlines()
    assert json.loads(changes)["args"]["new"] == json.loads(whole)


@stored
def test_without_a_reason_run_prints_the_values_and_makes_no_call(bill, capsys):
    @operation("shop.refund")
    def refund(amount: Decimal, code: int | str) -> None: ...

    for kind, typed, lines in [
        ("shop.mail", ["to=['a']", "send=False"], ['to = ["a"] (list)', "send = False (bool)"]),
        ("shop.mail", ["to=1", f"token={SECRET}"], ["to = 1 (int)", "token = [hidden] (str)"]),
        (
            "shop.refund",
            ["amount=1.10", "code=7"],
            ['amount = Decimal("1.10")', "code = 7 (int)"],
        ),
    ]:
        with pytest.raises(CommandError, match="No call was made"):
            call_command("sekali", "tasks", "run", kind, *(f"--set={text}" for text in typed))
        out, err = capsys.readouterr()
        assert out.splitlines() == err.splitlines() == lines
    with pytest.raises(CommandError, match=r"amount: 1,10 could mean 1\.10 or 110"):
        command("sekali", "tasks", "run", "shop.refund", "--set=amount=1,10", "--set=code=7")
    assert Operation.objects.count() == AuditEntry.objects.count() == 0


@stored
def test_the_page_shows_the_values_before_it_makes_the_call(bill, chief):
    url = f"{LIST}by-hand/?kind=shop.mail"
    page = read(chief, url)
    assert "Default: True." in page
    assert 'name="shown" value=""' in page
    form = {"argument-to": "7", "reason": "test", "token": uuid.uuid4(), "shown": ""}
    for name, text in {"amount": "19,90", "to": "[" * 9999, "token": "[hidden]"}.items():
        assert chief.post(url, form | {f"argument-{name}": text}).context["call"].errors
    preview = chief.post(url, form | {"argument-send": "False"})
    assert "False (bool)" in preview.text
    form["shown"] = preview.context["shown"]
    assert "True (bool)" in chief.post(url, form | {"argument-send": "True"}).text
    assert not Operation.objects.exists()
    assert chief.post(url, form | {"argument-send": "False"}).status_code == 302
    assert Operation.objects.get().payload["kwargs"] == {"to": 7, "send": False}


def test_an_edit_keeps_a_decimal_whose_default_is_a_whole_number():
    assert repr(reader(default=0).or_like(Decimal("19.90")).read("20.10")) == "Decimal('20.10')"


@stored
def test_the_decimals_in_a_list_of_an_operation_keep_their_digits():
    @operation("shop.split")
    def split(shares: list[Decimal]) -> None: ...

    command("sekali", "tasks", "run", "shop.split", "--set=shares=[19.90]", "--reason=test")
    assert Operation.objects.get().payload == {"shares": ["19.90"]}
