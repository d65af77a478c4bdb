"""Operations whose effects make cache entries invalid."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, connections, transaction
from django.test.utils import CaptureQueriesContext
from rest_framework import serializers

from inventory.caches import INVENTORY
from locks.cache import Overloaded, invalidation_records
from locks.models import InvalidationRecord
from operations import operation
from operations.engine.attempts.executor import execute
from operations.models import Operation
from operations.running.attempts import DeliveryOutcome
from tests.lab.accepting import accept, owner
from tests.lab.crash import Crash
from tests.lab.processes import Stack
from tests.lab.proxy import Proxy
from tests.lab.scripted.caches import COUNTER
from tests.lab.scripted.models import Counter
from tests.lab.scripted.operations import Script
from tests.lab.services import Lab
from tests.lab.waiting import wait_until
from tests.operations.api.client import new_client

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@pytest.fixture
def counter(database, cache_server, locks, broker):
    """A counter at 1, cached."""
    Counter.objects.create(name="a", value=1)
    assert COUNTER.get(name="a") == 1


def attempt(kind: str, *script: str, extra: str | None = None) -> DeliveryOutcome:
    """One attempt in this process."""
    id = accept(kind, publish=False, script=list(script) or ["ok"], label="a", extra=extra)
    return execute(id, kind, process="test:1")


def test_what_a_kind_declares_is_invalidated_when_it_is_done(counter: None) -> None:
    """The invalidation is recorded too."""
    assert attempt("scripted.cached") is DeliveryOutcome.DONE
    assert [record.key for record in InvalidationRecord.objects.all()] == [COUNTER.key(name="a")]
    assert COUNTER.get(name="a") == 2


def test_a_handler_can_invalidate_more(counter: None) -> None:
    """Keys that only the handler knows. Each key is recorded once."""
    Counter.objects.create(name="b", value=7)
    assert COUNTER.get(name="b") == 7
    Counter.objects.filter(name="b").update(value=8)
    assert attempt("scripted.cached", extra="b") is DeliveryOutcome.DONE
    assert COUNTER.get(name="b") == 8
    assert attempt("scripted.cached", extra="a") is DeliveryOutcome.DONE
    keys = list(InvalidationRecord.objects.values_list("key", flat=True))
    assert sorted(keys) == sorted([COUNTER.key(name=name) for name in "aba"])


@pytest.mark.parametrize("step", ["refuse", "dependency", "bug", "later", "payload"])
def test_an_attempt_without_effect_invalidates_nothing(counter: None, step: str) -> None:
    attempt("scripted.cached", step)
    assert not InvalidationRecord.objects.exists()


def test_every_fenced_transaction_invalidates(counter: None) -> None:
    """The first one has committed, although a later step fails."""
    attempt("scripted.cached-split", "dependency")
    assert InvalidationRecord.objects.count() == 2, "for the transaction, and for the failure"
    assert COUNTER.get(name="a") == 2
    attempt("scripted.cached-split")
    assert InvalidationRecord.objects.count() == 4
    assert COUNTER.get(name="a") == 4


def test_a_savepoint_that_is_rolled_back_in_a_handler_invalidates_too(counter: None) -> None:

    @operation("scripted.savepoint", serializer=Script)
    def handler(*_: object) -> None:
        COUNTER.invalidate(name="kept")
        try:
            with transaction.atomic():
                COUNTER.invalidate(name="undone")
                raise LookupError
        except LookupError:
            pass

    assert attempt("scripted.savepoint") is DeliveryOutcome.DONE
    keys = set(InvalidationRecord.objects.values_list("key", flat=True))
    assert keys == {COUNTER.key(name=name) for name in ("kept", "undone")}


def test_an_invalidation_in_an_on_commit_hook_is_not_lost(counter: None) -> None:
    """It is recorded separately, since the fence has already run."""

    @operation("scripted.hooked", serializer=Script)
    def handler(*_: object) -> None:
        Counter.objects.update(value=5)
        transaction.on_commit(lambda: COUNTER.invalidate(name="a"))

    assert attempt("scripted.hooked") is DeliveryOutcome.DONE
    assert COUNTER.get(name="a") == 5
    assert [record.key for record in InvalidationRecord.objects.all()] == [COUNTER.key(name="a")]


def test_an_invalidation_in_another_database_is_not_lost(counter, settings):
    @operation("scripted.elsewhere", serializer=Script)
    def handler(*_):
        with transaction.atomic(using="other"):
            Counter.objects.using("other").update(value=5)
            COUNTER.invalidate(name="a")

    settings.SEKALI_LOCKS_DATABASE = "other"
    connections["other"] = connection.copy("other")
    try:
        assert attempt("scripted.elsewhere") is DeliveryOutcome.DONE
        assert (COUNTER.get(name="a"), InvalidationRecord.objects.count()) == (5, 1)
    finally:
        connections["other"].close()
        del connections["other"]


@pytest.mark.parametrize(
    ("kind", "records"), [("scripted.cached", 1), ("scripted.cached-split", 2)]
)
def test_a_declared_invalidation_is_recorded_where_the_dispatcher_looks(
    counter, settings, postgres, migrated_template, kind, records
):
    settings.SEKALI_LOCKS_DATABASE = "other"
    postgres.create("of_locks", migrated_template)
    connections["other"] = connection.copy("other")
    connections["other"].settings_dict["NAME"] = "of_locks"
    try:
        assert attempt(kind) is DeliveryOutcome.DONE
        in_default = InvalidationRecord.objects.using("default").count()
        assert (invalidation_records.pending().number, in_default) == (records, 0)
    finally:
        connections["other"].close()
        del connections["other"]
        postgres.drop("of_locks")


@pytest.mark.parametrize("atomic", [True, False])
def test_a_key_that_cannot_be_made_repeats_no_work(counter, atomic):
    @operation("t.keyless", atomic=atomic, invalidates=[INVENTORY.on(owner="{number}")])
    def keyless(number: int | None = None):
        pass

    assert execute(keyless.enqueue().id, "t.keyless", process="test:1") is DeliveryOutcome.DONE


def test_a_skipped_entry_is_logged_once_for_all_steps(counter, caplog):
    @operation("t.keyless", atomic=False, invalidates=[INVENTORY.on(owner="{number}")])
    def keyless(claim, number: int | None):
        claim.step("a", int), claim.step("b", int)

    assert execute(keyless.enqueue(None).id, "t.keyless", process="t:1") is DeliveryOutcome.DONE
    assert [record.msg for record in caplog.records].count("invalidation_skipped") == 1


@pytest.mark.parametrize("batch", [None, 2])
def test_a_row_that_the_handler_deletes_still_names_its_entry(counter, batch):
    def remove(user: User):
        user.delete()

    def remove_all(user: list[User]):
        user[0].delete()

    options = {"invalidates": [INVENTORY.on(owner="{user}")]} | ({"batch": batch} if batch else {})
    job = operation("t.remove", **options)(remove_all if batch else remove)
    user = User.objects.create(username="leaving")
    assert execute(job.enqueue(user).id, "t.remove", process="t:1") is DeliveryOutcome.DONE
    assert InvalidationRecord.objects.get().key == INVENTORY.key(owner=user.pk)


def test_on_commit_hooks_read_the_new_value(counter):
    seen = []

    @operation("scripted.reads", serializer=Script, invalidates=(COUNTER.on(name="{label}"),))
    def handler(*_):
        transaction.on_commit(lambda: seen.append(COUNTER.get(name="a")))
        Counter.objects.update(value=5)

    attempt("scripted.reads")
    assert seen == [5]


def test_a_hook_that_fails_does_not_lose_what_was_invalidated(counter: None) -> None:
    """The operation stays ``done``."""

    @operation("scripted.failing-hook", serializer=Script)
    def handler(*_: object) -> None:
        transaction.on_commit(lambda: 1 / 0)
        Counter.objects.update(value=5)
        COUNTER.invalidate(name="a")

    attempt("scripted.failing-hook")
    assert Operation.objects.get().state == "done"
    assert COUNTER.get(name="a") == 5


def test_a_field_that_was_added_since_acceptance_has_its_default(counter: None) -> None:
    """In the cache keys, as in the payload that the handler gets."""

    class Newer(Script):
        shelf = serializers.CharField(default="a")

    @operation("scripted.newer-field", serializer=Newer, invalidates=(COUNTER.on(name="{shelf}"),))
    def handler(*_: object) -> None:
        Counter.objects.update(value=5)

    id = accept("scripted.newer-field", publish=False, script=["ok"], label="a")
    row = Operation.objects.get(pk=id)
    del row.payload["shelf"]
    row.save(update_fields=["payload"])
    assert execute(id, "scripted.newer-field", process="test:1") is DeliveryOutcome.DONE
    assert COUNTER.get(name="a") == 5


def test_an_operation_that_finds_the_cache_overloaded_is_deferred_uncounted(counter: None) -> None:
    """An overloaded cache is no failure of the operation."""

    @operation("scripted.crowded", serializer=Script)
    def handler(*_: object) -> None:
        raise Overloaded("Every place for loads in this process is taken.")

    assert attempt("scripted.crowded") is DeliveryOutcome.DEFERRED
    row = Operation.objects.get()
    assert (row.state, row.attempts, row.deferrals) == ("pending", 0, 1)


def test_a_lost_claim_invalidates_nothing(counter: None) -> None:
    """Its transaction is rolled back."""

    @operation("scripted.robbed", serializer=Script)
    def handler(*_: object) -> None:
        Operation.objects.update(epoch=999_999)
        COUNTER.invalidate(name="a")

    assert attempt("scripted.robbed") is DeliveryOutcome.LOST
    assert not InvalidationRecord.objects.exists()


def test_recording_costs_an_attempt_no_statement(counter: None) -> None:
    """The statements of the settling and of the fence do it."""
    owner()
    with CaptureQueriesContext(connection) as cached:
        attempt("scripted.cached", extra="b")
    with CaptureQueriesContext(connection) as uncached:
        attempt("scripted.local")
    assert len(cached) == len(uncached)
    with CaptureQueriesContext(connection) as split:
        attempt("scripted.cached-split")
    assert sum("locks_invalidation" in query["sql"] for query in split) == 2
    with CaptureQueriesContext(connection) as alone:
        invalidation_records.record([COUNTER.key(name="a")])
    for queries, count in ((split, 0), (alone, 1)):
        inserts = [query["sql"].lstrip().startswith("INSERT INTO locks_inv") for query in queries]
        assert sum(inserts) == count


def test_a_declaration_with_an_unknown_hole_is_refused() -> None:
    with pytest.raises(ImproperlyConfigured, match="'colour'"):
        operation("scripted.wrong", serializer=Script, invalidates=(COUNTER.on(name="{colour}"),))(
            lambda *_: None
        )


# --- lost between the commit and the delete ----------------------------------------------


def test_the_invalidation_of_a_worker_that_dies_after_its_commit_is_repaired(stack: Stack) -> None:
    """It dies before it deletes the cache entry, which is deleted within seconds."""
    crash = Crash(stack)
    stack.start(apis=0, workers=1, dispatchers=0, sandbox=False)
    Counter.objects.create(name="a", value=1)
    assert COUNTER.get(name="a") == 1
    crash.arm("settle.committed")
    id = accept("scripted.cached", label="a")
    crash.wait("settle.committed")
    assert COUNTER.get(name="a") == 1, "nobody has told the cache"
    assert invalidation_records.pending().number == 1
    stack.start(apis=0, sandbox=False)
    wait_until(lambda: COUNTER.get(name="a") == 2)
    wait_until(lambda: invalidation_records.pending().number == 0)
    assert Operation.objects.get(pk=id).state == "done"


@pytest.mark.release
def test_an_invalidation_lost_in_a_black_hole_is_repaired_after_it(lab: Lab, stack: Stack) -> None:
    """The cache cannot be reached at the commit. Operations go on, and readers get
    the new value within seconds after the cache is back."""
    with Proxy(lab.cache.url) as wire:
        stack.env["CACHE_URL"] = wire.url
        del stack.env["CACHE_TIMEOUT"]  # the worker meets the black hole with the default
        stack.start(apis=0, workers=1, dispatchers=1, sandbox=False)
        Counter.objects.create(name="a", value=1)
        assert COUNTER.get(name="a") == 1
        wire.black_hole()
        ids = [accept("scripted.cached", label="a") for _ in range(10)]
        ended = Operation.objects.filter(pk__in=ids, state="done")
        wait_until(lambda: ended.count() == 10)
        assert COUNTER.get(name="a") == 1, "this process reaches the cache all the time"
        # Past the time at which each record was to be applied.
        wait_until(lambda: invalidation_records.pending().oldest > 5)
        assert COUNTER.get(name="a") == 1
        wire.heal()
        wait_until(lambda: COUNTER.get(name="a") == 11)
        wait_until(lambda: invalidation_records.pending().number == 0)


@pytest.mark.req("A8")
@pytest.mark.production_timeouts
def test_a_status_never_comes_from_the_cache(stack: Stack) -> None:
    """The API does not read the cache, and answers while the cache server is stopped."""
    stack.start(apis=1, workers=1, dispatchers=1, sandbox=False)
    with new_client(stack.api_url) as client, stack.lab.cache.client() as cache:
        path = client.post(body={"label": "x"}).headers["Location"]
        cache.config_resetstat()
        for _ in range(5):
            client.get(path)
        wait_until(lambda: client.get(path).json()["state"] == "done")
        used = cache.info("commandstats")
        assert not {"cmdstat_get", "cmdstat_mget"} & used.keys(), sorted(used)
        stack.lab.cache.stop()
        path = client.post(body={"label": "x"}).headers["Location"]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(client.get, [path] * 4))
        wait_until(lambda: client.get(path).json()["state"] == "done")
