"""An operation under ``@leased`` gets its rows as the previous holder has left them."""

from dataclasses import dataclass
from functools import wraps

import pytest
from django.db.models import F
from rest_framework import serializers

from locks import Lease, leased
from operations import Refused, operation
from operations.testing import drain
from tests.lab.scripted.models import Counter

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@dataclass
class Line:
    counter: Counter


class CounterInput(serializers.Serializer):
    counter = serializers.PrimaryKeyRelatedField(queryset=Counter.objects.all())


@pytest.fixture
def counter(database, locks, monkeypatch):
    """A counter at 1, which goes up while a job waits for a lease."""
    acquire = Lease.acquire

    def acquire_after_another_holder(lease):
        Counter.objects.update(value=F("value") + 1)
        return acquire(lease)

    monkeypatch.setattr(Lease, "acquire", acquire_after_another_holder)
    return Counter.objects.create(name="a", value=1)


def result_of(handle):
    drain()
    return handle.wait(timeout=0)


@pytest.mark.parametrize("atomic", [True, False])
def test_rows_are_read_again_wherever_they_are(counter, broker, atomic):
    @operation("t.read", atomic=atomic)
    @leased("counter:{one.pk}", ttl=600)
    def read(claim, one: Counter, lines: list[Line], label: str):
        return [one.value, lines[0].counter.value, claim.payload["one"].value, label]

    assert result_of(read.enqueue(counter, [Line(counter)], "x")) == [2, 2, 2, "x"]


def test_a_lease_inside_the_function_leaves_its_arguments_stale(counter, broker):
    @operation("t.read")
    def read(one: Counter):
        with Lease("counter", ttl=600):
            return one.value

    assert result_of(read.enqueue(counter)) == 1


def test_the_data_of_a_serializer_is_read_again(counter, broker):
    @operation("t.read", serializer=CounterInput)
    @leased("counter", ttl=600)
    def read(claim, data):
        return data["counter"].value

    assert result_of(read.enqueue(counter=counter.pk)) == 2


def test_the_items_of_a_batch_are_read_again(counter, broker):
    @operation("t.read", batch=5)
    @leased("counter", ttl=600)
    def read(counters: list[Counter]):
        return [each.value for each in counters]

    assert result_of(read.enqueue_many([counter, counter])[1]) == 2


def test_on_failure_is_a_jobs_function_too(counter, broker):
    seen = []

    @leased("counter", ttl=600)
    def tell(one, error):
        seen.append(one.value)

    @operation("t.refuse", on_failure=tell)
    def refuse(one: Counter):
        raise Refused("no")

    refuse.enqueue(counter)
    drain()
    assert seen == [2]


def test_a_field_that_a_decorator_has_removed_stays_removed(counter, broker):
    class Signed(CounterInput):
        signature = serializers.CharField()

    def without_signature(function):
        @wraps(function)
        def run(claim, data):
            del data["signature"]
            return function(claim, data)

        return run

    @operation("t.read", serializer=Signed)
    @without_signature
    @leased("counter", ttl=600)
    def read(claim, data):
        return list(data)

    assert result_of(read.enqueue(counter=counter.pk, signature="x")) == ["counter"]


def renamed(function):
    @wraps(function)
    def run(one, **others):
        one.name = "renamed"
        return function(one, **others)

    return run


def test_a_field_that_a_decorator_has_set_is_applied_to_the_fresh_row(counter, broker):
    @operation("t.read")
    @renamed
    @leased("first", ttl=600)
    @leased("second", ttl=600)
    def read(one: Counter, same: Counter):
        return [one.name, one.value, same.name]

    assert result_of(read.enqueue(counter, counter)) == ["renamed", 3, "a"]


def test_on_failure_keeps_its_decorators_change_too(counter, broker):
    @renamed
    @leased("counter", ttl=600)
    def tell(one, error):
        one.save()

    @operation("t.refuse", on_failure=tell)
    def refuse(one: Counter):
        raise Refused("no")

    refuse.enqueue(counter)
    drain()
    assert Counter.objects.values_list("name", "value").get() == ("renamed", 2)


@pytest.mark.parametrize(
    ("own", "later", "seen"), [(50, 7, 57), (50, 0, 50), (F("value") + 1, 0, 1)]
)
def test_a_saved_change_hides_no_later_one_and_counts_once(
    database, locks, broker, caplog, own, later, seen
):
    def saving(function):
        @wraps(function)
        def run(one):
            one.value = own
            one.save()
            Counter.objects.update(value=F("value") + later)
            return function(one)

        return run

    @operation("t.save")
    @saving
    @leased("counter", ttl=600)
    def save(one: Counter):
        one.save()
        return Counter.objects.get().value

    assert result_of(save.enqueue(Counter.objects.create(name="a", value=0))) == seen
    assert ("field_change_dropped" in caplog.text) == bool(later)
