"""What a project sees of batches, through ``drain()``."""

from datetime import timedelta

import pytest
from django.contrib.auth.models import Group
from django.core.exceptions import ImproperlyConfigured
from django.urls import path
from django.utils import translation
from drf_spectacular.generators import SchemaGenerator
from pydantic import BaseModel
from rest_framework.test import APIRequestFactory

from operations import Cancelled, DependencyError, KeyReused, NotReady, Refused, operation
from operations.api import SubmitView
from operations.models import Attempt, DeadLetter, Operation
from operations.operators.dead_letters import review
from operations.testing import drain
from tests.lab.accepting import operator, owner

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "db")]


class PageView(BaseModel):
    page: int
    seconds: float = 0


def declared(errors=None, **options):
    """A handler that stores its numbers, and then raises the error of one of them."""
    calls = []

    @operation("t.store", **{"batch": 4, **options})
    def store(numbers: list[int]) -> list[int]:
        calls.append(numbers)
        Group.objects.bulk_create(Group(name=f"item {number}") for number in numbers)
        for number in (errors or {}).keys() & numbers:
            raise errors[number]
        return [-number for number in numbers]

    return store, calls


def stored():
    return sorted(int(group.name[5:]) for group in Group.objects.filter(name__startswith="item"))


def column(name):
    return list(Operation.objects.order_by("seq").values_list(name, flat=True))


@pytest.mark.quick
def test_each_item_has_its_own_key_result_and_history():
    @operation(batch=100, batch_wait=timedelta(hours=1))
    def record(views: list[PageView]) -> list[PageView | None]:
        return [
            PageView(page=each.page, seconds=len(views)) if each.page else None for each in views
        ]

    first = record.using(key="visit").enqueue(PageView(page=3))
    assert record.using(key="visit").enqueue(PageView(page=3)).id == first.id
    with pytest.raises(KeyReused):
        record.using(key="visit").enqueue(PageView(page=4))
    with pytest.raises(ValueError, match="Invalid argument 'views'"):
        record.enqueue([PageView(page=4)])
    handles = [first, *record.enqueue_many([PageView(page=0), {"page": 5}])]
    drain()
    results = [record.get(each.id).result for each in handles]
    assert results == [PageView(page=3, seconds=3), None, PageView(page=5, seconds=3)]
    assert Attempt.objects.filter(outcome="done", queued_at__isnull=False).count() == 3


@pytest.mark.quick
@pytest.mark.parametrize(
    ("error", "state", "attempts"),
    [(ValueError(), "dead", 2), (Refused("no"), "failed", 1), (Cancelled(), "cancelled", 1)],
)
def test_a_batch_is_halved_until_the_failing_item_is_alone(error, state, attempts):
    store, calls = declared({2: error}, max_retries=1)
    store.enqueue_many(range(4))
    drain(skip_waits=True, raise_errors=False)
    assert calls[:5] == [[0, 1, 2, 3], [0, 1], [2, 3], [2], [3]]
    assert stored() == [0, 1, 3]
    assert column("state") == ["done", "done", state, "done"]
    assert column("attempts") == [1, 1, attempts, 1]


@pytest.mark.parametrize(("error", "attempts"), [(DependencyError("mail"), 2), (NotReady(60), 1)])
def test_an_outage_applies_to_the_whole_batch(error, attempts):
    store, calls = declared(errors := {0: error})
    store.enqueue_many(range(3))
    drain()
    assert (stored(), column("state")) == ([], ["pending"] * 3)
    errors.clear()
    drain(skip_waits=True)
    assert (calls, column("attempts")) == ([[0, 1, 2]] * 2, [attempts] * 3)


@pytest.mark.parametrize("error", [DependencyError("mail"), ValueError()])
def test_each_dead_item_has_its_callback_and_letter_and_replays_share_a_batch(error):
    told = {}
    errors = dict.fromkeys(range(2), error)
    store, calls = declared(
        errors, max_retries=0, on_failure=lambda one, error: told.update({one: error})
    )
    store.enqueue_many(range(2))
    drain(raise_errors=False)
    assert sorted(told) == [0, 1]
    errors.clear()
    for letter in DeadLetter.objects.all():
        review.replay(letter, by=operator(), reason="It is repaired.")
    drain()
    assert calls[-1] == stored() == [0, 1]


@pytest.mark.parametrize(
    ("change", "state"),
    [
        ({"payload": {}}, "dead"),
        ({"payload": {"numbers": 1, "newer": 1}}, "pending"),
        ({"payload_revision": 2}, "pending"),
    ],
)
def test_an_item_that_cannot_be_loaded_holds_up_no_other(change, state):
    store, _ = declared()
    Operation.objects.filter(pk=store.enqueue_many(range(3))[1].id).update(**change)
    drain(raise_errors=False)
    assert column("state") == ["done", state, "done"]


def test_results_that_do_not_match_the_items_commit_nothing():
    @operation(batch=2)
    def store(numbers: list[int]):
        return Group.objects.create(name="item 1").pk

    store.enqueue_many(range(2))
    drain(raise_errors=False)
    assert (stored(), column("state")) == ([], ["dead"] * 2)
    assert "a result for each item. It returned int." in DeadLetter.objects.first().message


def test_tenants_never_mix(settings):
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    store, calls = declared(batch=10)
    for base in (0, 10):
        store.enqueue(base)
        store.using(scope="a").enqueue(base + 1)
        store.using(owner=owner()).enqueue(base + 2)
        with translation.override("de"):
            store.enqueue(base + 3)
    drain()
    assert calls == [[0, 10], [1, 11], [2, 12], [3, 13]]


def test_an_item_can_be_cancelled_between_two_tries():
    store, _ = declared(errors := {0: NotReady(0)})
    handles = store.enqueue_many(range(3))
    drain(once=True)
    errors.clear()
    handles[1].cancel()
    drain()
    assert (stored(), column("state")) == ([0, 2], ["done", "cancelled", "done"])


@pytest.mark.quick
def test_a_crash_before_the_commit_repeats_no_effect():
    store, calls = declared({3: Refused("no")})
    store.enqueue_many(range(4))
    drain(crash=True)
    assert (calls[:2], stored()) == ([[0, 1, 2, 3]] * 2, [0, 1, 2])


def test_a_coroutine_takes_the_children_of_a_workflow():
    @operation(batch=5)
    async def count(names: list[str]) -> list[int]:
        return [len(names)] * len(names)

    @operation(atomic=False)
    def parent(claim) -> list[int]:
        return [child.result for child in claim.map("all", count, "abc")]

    id = parent.enqueue().id
    drain()
    assert parent.get(id).result == [3] * 3


def test_an_endpoint_takes_one_item(cache_server, locks):
    seen = []

    @operation(batch=5)
    def record(views: list[PageView]) -> None:
        seen.append([each.page for each in views])

    def post(kind, body, **url):
        key = {"Idempotency-Key": f"{Operation.objects.count():032}"}
        request = APIRequestFactory().post("/", body, format="json", headers=key)
        return SubmitView.as_view(kind=kind.kind.name, permission_classes=[])(
            request, **url
        ).status_code

    store, calls = declared()
    assert post(record, {"page": 1}) == post(record, {"views": {"page": 2}}) == 202
    assert post(record, {}, page=3) == post(store, {"numbers": 7}) == 202
    assert post(record, {"page": 4}, page=3) == post(record, {"page": "x"}) == 400
    assert post(record, [{"page": 1}]) == post(record, {"views": [{"page": 1}]}, page=1) == 400
    drain()
    assert (seen, calls) == ([[1, 2, 3]], [[7]])
    routes = [path("views", SubmitView.as_view(kind=record.kind.name))]
    body = SchemaGenerator(patterns=routes).get_schema(public=True)["paths"]["/views"]["post"]
    assert "PageView" in body["requestBody"]["content"]["application/json"]["schema"]["$ref"]


@pytest.mark.parametrize(
    "option",
    [
        *({"resource": "r"}, {"atomic": False}, {"unique": "u"}, {"order": "fifo"}),
        *({"compensate": print}, {"cron": "* * * * *"}, {"rate_key": "k", "rate": "1/s"}),
        *({"batch": 0}, {"batch": True}, {"batch_wait": -1}, {"batch_wait": 1, "batch": None}),
        {"expires": timedelta(seconds=1), "batch_wait": 1},
    ],
    ids=lambda option: next(iter(option)),
)
def test_an_option_that_cannot_work_is_refused_by_name(option):
    with pytest.raises(ImproperlyConfigured, match=next(iter(option))):
        declared(**option)


def test_a_handler_that_cannot_take_a_batch_is_refused():
    def single(number: int): ...
    def total(numbers: list[int]) -> int: ...

    for handler, why in (
        (lambda claim, _items: claim, "'claim' parameter"),
        (lambda _one, _other: None, "one parameter"),
        (single, "annotate 'number' as list"),
        (total, "list of results"),
    ):
        with pytest.raises(ImproperlyConfigured, match=why):
            operation(batch=2)(handler)


def test_an_item_that_makes_a_service_fail_dies_alone():
    store, calls = declared({7: DependencyError("mail")}, batch=20, max_retries=2)
    store.enqueue_many(range(20))
    drain(skip_waits=True, raise_errors=False)
    assert calls[:3] == [list(range(20))] * 3
    assert stored() == [number for number in range(20) if number != 7]
    assert calls.count([7]) == 1
    assert [(each.operation.payload, each.attempts) for each in DeadLetter.objects.all()] == [
        ({"numbers": 7}, 3)
    ]


def test_the_halves_wait_for_as_long_as_the_service_has_asked():
    store, calls = declared({0: DependencyError("mail", retry_after=600)}, max_retries=0)
    store.enqueue_many(range(2))
    drain()
    assert (calls, column("state")) == ([[0, 1]], ["pending"] * 2)
    drain(skip_waits=True, raise_errors=False)
    assert column("state") == ["dead", "done"]
