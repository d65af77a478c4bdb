"""Operations that wait while a deploy renames a handler's list, or adds or removes ``batch``."""

import json
from collections.abc import Iterable
from typing import Any

import pytest
from pydantic import BaseModel

from operations import KeyReused, Refused, operation
from operations.definitions import invocation, registry
from operations.models import Operation
from operations.testing import drain

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "db")]
stored_by_both_releases = pytest.mark.parametrize("release", ["0.6.0", "current"])


class Visit(BaseModel):
    page: int


def deploy(name, hint, **options):
    """Declare the kind anew, with one parameter. Return it, and what its handler receives."""
    received = []
    handler = eval(f"lambda {name}: received.append({name})", {"received": received})  # noqa: S307
    handler.__annotations__ = {} if hint is None else {name: hint}
    registry._kinds.pop("t.changed", None)
    return operation("t.changed", **options)(handler), received


def as_stored_by(release):
    for row in Operation.objects.all() if release == "0.6.0" else ():
        rest = {key: value for key, value in json.loads(row.validated).items() if key != "item"}
        Operation.objects.filter(pk=row.pk).update(validated=json.dumps(rest) if rest else "")


@stored_by_both_releases
@pytest.mark.parametrize("item", ["ada", Visit(page=1), [1, 2]], ids=["text", "model", "list"])
@pytest.mark.parametrize("revision", [1, 2])
def test_items_survive_a_rename(release, item, revision):
    deploy("old", list[type(item)], batch=5)[0].enqueue_many([item, item])
    as_stored_by(release)
    _, received = deploy("new", list[type(item)], batch=5, payload_revision=revision)
    drain()
    assert received == [[item, item]]


def test_a_renamed_item_keeps_its_key_and_stays_personal():
    first = deploy("old", list[str], batch=5, personal=["old"])[0].using(key="k").enqueue("ada")
    renamed, _ = deploy("new", list[str], batch=5, personal=["new"])
    assert renamed.using(key="k").enqueue("ada").id == first.id
    with pytest.raises(KeyReused):
        renamed.using(key="k").enqueue("bob")
    row = Operation.objects.get()
    assert "ada" not in str(invocation.for_viewers(row.kind, row.payload))
    assert "ada" in invocation.personal_values(renamed.kind, row)


def test_on_failure_gets_a_renamed_item():
    told = []
    deploy("old", list[str], batch=5)[0].enqueue("ada")
    registry._kinds.pop("t.changed")

    @operation(
        "t.changed", batch=5, on_failure=lambda one, error: told.append((one, error["code"]))
    )
    def refuse(new: list[str]) -> None:
        raise Refused(new[0])

    drain()
    assert told == [("ada", "ada")]


@stored_by_both_releases
@pytest.mark.parametrize(
    ("hint", "item", "argument"),
    [
        (list[str], "ada", ["ada"]),
        (Iterable[str], "ada", ["ada"]),
        (list[dict], {"a": 1}, [{"a": 1}]),
        (list[Visit], Visit(page=1), [Visit(page=1)]),
        (list[list[int]], [1, 2], [[1, 2]]),
        (str, "ada", "ada"),
    ],
    ids=str,
)
def test_without_batch_an_item_takes_the_shape_of_the_parameter(release, hint, item, argument):
    deploy("names", list[type(item)], batch=5)[0].enqueue(item)
    as_stored_by(release)
    changed, received = deploy("names", hint)
    changed.enqueue(argument)
    drain()
    assert received == [argument, argument]


def test_an_item_follows_a_rename_that_comes_with_the_removal_of_batch():
    deploy("names", list[str], batch=5)[0].enqueue("ada")
    _, received = deploy("name", str)
    drain()
    assert received == ["ada"]


@pytest.mark.parametrize(
    ("release", "before", "argument", "after"),
    [
        ("current", ("names", None, 5), "ada", ("names", None, None)),
        ("current", ("names", list[Any], None), ["ada"], ("names", list[Any], 5)),
        ("0.6.0", ("names", list[str], None), ["ada"], ("names", list[str], 5)),
        ("0.6.0", ("names", list[str], 5), "ada", ("names", list[int], None)),
        ("0.6.0", ("names", list[str], 5), "ada", ("numbers", list[int], 5)),
    ],
)
def test_what_does_not_fit_waits_for_its_handler(release, before, argument, after):
    def deployed(name, hint, batch):
        return deploy(name, hint, **({"batch": batch} if batch else {}))

    deployed(*before)[0].enqueue(argument)
    as_stored_by(release)
    _, received = deployed(*after)
    drain()
    row = Operation.objects.get()
    assert (received, row.state) == ([], "pending")
    assert "The stored argument is" in row.deferred_why
    _, received = deployed(*before)
    drain(skip_waits=True)
    assert received == [["ada"]]
