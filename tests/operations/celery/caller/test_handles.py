"""``Handle`` finds a call by any task id."""

import uuid
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from celery import group
from kombu.exceptions import EncodeError

from operations import BadResult, Handle, OperationNotFound, testing
from operations.models import Operation
from operations.store.running import task_payloads


@pytest.fixture
def echo(durable_app, db):
    @durable_app.task(name="shop.echo", shared=False)
    def echo(word):
        return word

    return echo


def test_a_member_of_a_canvas_is_found_once_it_is_sent(echo):
    last = (echo.si("first") | echo.si("last")).delay()
    (member,) = group([echo.si("member")]).delay().results
    handles = [Handle(each.id) for each in (last.parent, last, member)]
    as_set = set(handles)
    with pytest.raises(OperationNotFound):
        handles[1].refresh()
    testing.drain()
    assert [each.wait() for each in handles] == ["first", "last", "member"]
    assert {each.id for each in handles} == set(Operation.objects.values_list("id", flat=True))
    assert all(each in as_set for each in handles)


@pytest.mark.parametrize("id", [str(uuid.UUID(int=7)), "AB" * 16, "report 7/é"])
def test_a_chosen_id_names_its_latest_call_and_a_handle_keeps_its_row(echo, id):
    echo.apply_async(["first"], task_id=id)
    (first := Handle(id)).refresh()
    echo.apply_async(["second"], task_id=id)
    assert Handle(id).cancel()
    testing.drain()
    assert (first.wait(), Handle(id).state) == ("first", "cancelled")


def test_a_generated_id_keeps_its_row_when_another_call_takes_it(echo):
    id = echo.delay("first").id
    echo.apply_async(["second"], task_id=id)
    testing.drain()
    assert Handle(id).result == "first"


@pytest.mark.parametrize("id", ["", "unknown", "a\0b", "\ud800", None], ids=ascii)
def test_any_other_id_is_not_found(db, id):
    for method in Handle(id).refresh, Handle(id).cancel:
        with pytest.raises(OperationNotFound):
            method()
    assert not Handle(id).signal("go")


@pytest.mark.parametrize(
    "value",
    [
        {"total": Decimal("1.50"), "at": [datetime(2030, 1, 1, tzinfo=UTC)]},
        uuid.UUID(int=7),
        {"text": "with \0"},
        '{"looks": "like JSON"}',
    ],
)
def test_the_result_of_a_task_is_the_one_that_celery_gives(echo, value):
    call = echo.delay(value)
    testing.drain()
    assert Handle(call.id).result == call.get() == value


def test_a_result_of_a_type_that_is_no_longer_known_is_json_data(durable_app, db):
    stored = {"__type__": "removed", "__value__": "1"}

    @durable_app.task(name="shop.old", shared=False)
    def old():
        return stored

    call = old.delay()
    testing.drain()
    assert Handle(call.id).result == stored


@pytest.mark.parametrize("atomic", [False, True])
def test_a_result_that_was_not_stored_raises(durable_app, db, atomic):
    @durable_app.task(name="shop.unpaid", shared=False, sekali={"atomic": atomic})
    def unpaid(is_set):
        return {7, 8} if is_set else None

    lost, none = unpaid.delay(True), unpaid.delay(False)
    testing.drain()
    assert (Handle(lost.id).state, none.get(), Handle(none.id).result) == ("done", None, None)
    for _ in range(2):  # the second time, Celery has cached the state
        with pytest.raises(EncodeError, match="has succeeded, but"):
            lost.get()
    with pytest.raises(BadResult):
        Handle(lost.id).wait()


def test_a_result_that_was_not_stored_raises_after_a_loss_that_follows_the_commit(
    durable_app, db, monkeypatch
):
    runs, kept = [], []

    @durable_app.task(name="shop.unpaid", shared=False, sekali={"atomic": True})
    def unpaid():
        runs.append(1)
        return {7, 8}

    with monkeypatch.context() as patch:
        patch.setattr(task_payloads, "keep_returned", lambda _, text: kept.append(text))
        unpaid.delay()
        testing.drain()
    result = unpaid.delay()
    task_payloads.keep_returned(Operation.objects.get(pk=result.id).pk, *kept)
    testing.drain()
    assert runs == [1]
    with pytest.raises(EncodeError):
        result.get()
