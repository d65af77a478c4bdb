"""No way of storing a call omits a column."""

import json
import re

import pytest

from deploy.local import TREE
from operations import operation
from operations.calling.submission import Submission
from operations.definitions import registry
from operations.models import Operation
from operations.store.accepting import acceptance, new_rows, plain_calls
from operations.store.database import fetch_one

pytestmark = pytest.mark.slow

#: The columns that the database fills, or that get their values after the acceptance.
SET_LATER = {
    *("seq", "epoch", "slot", "parked", "throttled", "unclaimed", "started_at", "finished_at"),
    "deferred_for",
    *("deferred_since", "deferred_why", "waiting", "progress", "cancel_requested", "retry_base"),
    *("result", "returned", "error", "announced", "result_until", "batch_size", "batch_limit"),
}
#: A value for each of ``new_rows.COPIED`` that is not its default.
EXAMPLES = {
    "scope": "acme",
    "client": "user:7:",
    "priority": -(2**15),
    "request_id": "request-7",
    "traceparent": "trace-7",
    "captured": {"Tenant": "it's \\ 100%"},
}


def test_each_column_is_inserted_or_set_later():
    columns = [field.column for field in Operation._meta.concrete_fields]
    assert sorted(columns) == sorted([*new_rows.COLUMNS, *new_rows.FIXED, *SET_LATER])


def test_a_statement_that_omits_a_column_cannot_be_built():
    values = dict.fromkeys(new_rows.COLUMNS)
    del values["scope"]
    with pytest.raises(TypeError, match="unknown: scope"):
        new_rows.insert(**values)


def test_no_other_module_has_a_list_of_its_own():
    inserting = [
        path.name
        for path in (TREE / "operations").rglob("*.py")
        if path.parent.name != "migrations"
        and re.search(r"INSERT INTO operations_operation\b", path.read_text())
    ]
    assert inserting == ["new_rows.py"]


def test_the_trigger_of_on_failure_copies_each_column(db):
    """A migration has made the trigger, so a new column needs another migration."""
    trigger = fetch_one(
        "SELECT prosrc FROM pg_proc WHERE proname = 'operations_follow_failure'", {}
    )
    assert set(re.findall(r"NEW\.(\w+)", trigger["prosrc"])) >= new_rows.COPIED.keys()


def as_items(submission):
    item = str(submission.id), "{}", "", "", None
    acceptance.accept_many([item], parent_step=None, **submission.columns())


def as_tick(submission):
    acceptance.accept_each([submission.columns() | submission.input_columns()], None)


WAYS = {
    "now": lambda new: new().accept(lambda: None),
    "with a key": lambda new: new(key="k").accept(lambda: None),
    "with options": lambda new: new(queue="celery").accept(lambda: None),
    "enqueue_many": lambda new: as_items(new()),
    "schedules": lambda new: as_tick(new()),
    "delay": lambda new: plain_calls.accept([new().plain_row(None, None)]),
    "group": lambda new: plain_calls.accept([new().plain_row(None, None) for _ in range(2)]),
}


@pytest.mark.parametrize("way", WAYS)
def test_each_way_stores_all_values_of_a_submission(db, own_kinds, way):
    @operation("stored")
    def job(number: int) -> None: ...

    def new(**options):
        for name, type in new_rows.COPIED.items():
            options[name] = json.dumps(EXAMPLES[name]) if type == "jsonb" else EXAMPLES[name]
        submission = Submission(registry.get("stored"), **options)
        submission.read_arguments([1], {})
        return submission

    WAYS[way](new)
    assert list(Operation.objects.values(*new_rows.COPIED).distinct()) == [EXAMPLES]
