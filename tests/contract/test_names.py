"""The names that ``resource``, ``unique``, ``rate_key`` and leases make from arguments."""

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest
from django.db import connection

import locks
from locks import Lease, leased
from operations import BadPayload, Handle, open_calls
from operations.definitions.hidden import Filter
from tests.contract import feature
from tests.lab.query_plans import explained

pytestmark = pytest.mark.slow

RESOURCE = "`resource` and `concurrency`"
PK = UUID(int=7)
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
ONE_IN_BERLIN = NOON.astimezone(timezone(timedelta(hours=1)))
#: Each name, and the arguments that give it.
SPELLINGS = {
    "7": [7, "7", 7.0, Decimal("7.00")],
    "100": [Decimal("1E+2"), Decimal("100.0")],
    "0": [Decimal("-0.00"), 0],
    "-1.5": [Decimal("-1.50"), Decimal("-1.5"), -1.5],
    "1.10": ["1.10"],
    "1e+999999": [Decimal("1.0E+999999"), Decimal("1E+999999")],
    f"1.{'0' * 40}1": [Decimal(f"1.{'0' * 40}10")],
    '"quoted"': ['"quoted"'],
    "2026-01-02": [date(2026, 1, 2), "2026-01-02"],
    "2026-01-02 12:00:00+00:00": [NOON, ONE_IN_BERLIN],
    str(PK): [PK, str(PK)],
    f"[1, '{PK}']": [[1, PK], (1, str(PK))],
    "{'1': 2, 'a': {'x': None, 'y': '2026-01-02 12:00:00+00:00'}}": [
        {"a": {"y": NOON, "x": None}, 1: Decimal("2.0")},
        {"1": 2, "a": {"x": None, "y": ONE_IN_BERLIN}},
    ],
}


def declare(jobs, **options):
    @jobs.declare(**{"resource": "a:{pk}"} | options)
    def work(pk, fails=False):
        if fails:
            raise BadPayload

    return work


def key_of_leased(template, pk):
    @leased(template, fenced=False)
    def work(pk, *, lease):
        return lease.key

    return work(pk)


@feature(RESOURCE)
@pytest.mark.quick
def test_equal_arguments_give_one_name(jobs):
    work = declare(jobs, unique="{pk}", rate="9/s", rate_key="{pk}")
    calls = set()
    for name, values in SPELLINGS.items():
        (row,) = {jobs.call(work, value) for value in values}
        assert (row.resource, row.rate_key) == (f"a:{name}", name)
        assert {key_of_leased("a:{pk}", value) for value in values} == {row.resource}
        calls.add(row)
    assert len(calls) == len(SPELLINGS)


@feature(RESOURCE)
@pytest.mark.parametrize(
    ("template", "pk", "name"),
    [("{pk:.7}", date(2026, 1, 2), "2026-01"), ("{pk!s}", Decimal("1.50"), "1.50")],
)
def test_a_format_applies_to_the_text_of_the_argument(jobs, template, pk, name):
    assert jobs.call(declare(jobs, resource=template), pk).resource == name


@feature(RESOURCE)
def test_a_key_with_a_format_or_an_attribute_is_filled_as_python_does(jobs):
    assert key_of_leased("{{{pk:%H}}}:{pk.hour:03}", ONE_IN_BERLIN) == "{13}:013"


@feature(RESOURCE)
def test_a_model_instance_gives_the_name_of_its_primary_key(jobs, django_user_model):
    user = django_user_model.objects.create(username="ann")
    assert key_of_leased("a:{pk}", user) == f"a:{user.pk}"


@feature(RESOURCE)
@pytest.mark.parametrize("personal", [["pk"], []])
def test_a_personal_argument_is_hidden_in_its_name(jobs, personal):
    work = declare(jobs, personal=personal)
    for value in (ONE_IN_BERLIN, Decimal("52000.50"), 52000.0):
        row = jobs.call(work, value)
        assert Filter.of(row).key(row.resource) == ("a:[hidden]" if personal else row.resource)


@feature(RESOURCE)
def test_any_text_names_the_same_resource_and_lease(jobs):
    work = declare(jobs, unique="{pk}")
    texts = ["x" * 300, "x" * 301, "é" * 3000]
    if jobs.is_task:  # an operation refuses such text
        texts += ["bad \0", "bad \0\0", "bad \\x00", "cut \ud83d", "cut \ud83e"]
    rows = [jobs.call(work, text) for text in texts]
    assert len({row.resource for row in rows}) == len(texts)
    for text, row in zip(texts, rows, strict=True):
        assert key_of_leased("a:{pk}", text) == row.resource
        assert open_calls(f"a:{text}") == open_calls(row.resource) == [Handle(row.id)]
        assert Lease(f"a:{text}", ttl=600, owner="me").acquire()
        assert jobs.attempt(row).state == "pending"
        assert locks.release(f"a:{text}", "me")


@feature(RESOURCE)
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
def test_equal_dictionaries_that_are_stored_as_text_give_one_name(jobs):
    work = declare(jobs)
    values = {"a": "\0", "b": NOON}, {"b": ONE_IN_BERLIN, "a": "\0"}
    names = {jobs.call(work, value).resource for value in values}
    assert names == {key_of_leased("a:{pk}", values[0])}


@feature(RESOURCE)
@pytest.mark.quick
def test_open_calls_are_the_running_and_then_the_waiting_ones(jobs):
    seen = []

    @jobs.declare(resource="a:{pk}")
    def look(pk):
        seen.extend((call.id, call.state) for call in open_calls(f"a:{pk}"))

    assert jobs.attempt(jobs.call(declare(jobs), 1, True)).state == "dead"
    first, second, cancelled, _ = (jobs.call(look, pk) for pk in (1, 1, 1, 2))
    Handle(cancelled.id).cancel()
    jobs.attempt(first)
    assert seen == [(first.id, "running"), (second.id, "pending")]
    assert open_calls("a:1") == [Handle(second.id)]
    assert open_calls("a:\0") == []
    with pytest.raises(ValueError, match="empty"):
        open_calls("")


@pytest.mark.release
@feature(RESOURCE)
@pytest.mark.new_database
def test_open_calls_reads_no_calls_of_other_resources(jobs):
    work = declare(jobs, order="fifo")
    for pk in range(400):
        jobs.call(work, pk)
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE operations_operation")
    with explained("ORDER BY state, seq") as statements:
        assert len(open_calls("a:7")) == 1
    assert [each.rows < 10 for each in statements] == [True]
