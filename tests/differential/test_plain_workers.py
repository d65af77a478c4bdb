"""A worker without ``make_durable()`` gets stored calls, in a rolling deploy or after a revert."""

import secrets

import httpx
import pytest

from tests.differential.deployments import SERVICE
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("is_durable", [True], ids=[""])]

BROKERS = "redis", "rabbitmq", "quorum", "sqs"


@pytest.fixture
def new_releases(request, new_service):
    """Makes the old, plain release of a service and the new, durable one, on one queue."""

    def make(server, **transport):
        settings, env = {"task_default_queue": secrets.token_hex(8)}, {}
        if server == "sqs":
            sqs = request.getfixturevalue("sqs")
            url, env = f"sqs://testing:testing@{sqs}", {"AWS_ENDPOINT_URL": f"http://{sqs}"}
            transport |= {"is_secure": False, "region": "us-east-1", "wait_time_seconds": 1}
        else:
            url = request.getfixturevalue("broker" if server == "redis" else "rabbit").url
        if server == "quorum":
            settings |= {"task_default_queue_type": "quorum", "task_default_exchange_type": "topic"}
            transport |= {"confirm_publish": True}
        settings["broker_transport_options"] = transport
        new = new_service("new", url, **settings)
        old = new_service("old", url, database=new.database, durable=False, **settings)
        old.env |= env
        new.env |= env | {"SEKALI_LOST_MESSAGE_AGE": "2"}
        return old, new

    return make


def hold_for(seconds):
    return (
        "from datetime import timedelta; from operations.celery.calls import plain_workers; "
        f"plain_workers.HOLD = timedelta(seconds={seconds})"
    )


def wait_for_messages(worker, count):
    wait_until(lambda: worker.output().count("] received") >= count)


@pytest.mark.in_ci("*redis*")
@pytest.mark.parametrize("server", BROKERS)
def test_one_rolling_deploy_repeats_no_call(new_releases, server):
    old, new = new_releases(server)
    old_worker = old.worker("-c 1")
    new.call("note.delay('stored')", "alert.delay('plain')")
    assert old.runs(1) == [("old", "plain")]

    new.worker("-c 1")
    assert old_worker.terminate() == 0
    assert new.endings(1) == ["done"]
    new.call("note.delay('last')")
    assert new.runs(3) == [("new", "last"), ("new", "stored"), ("old", "plain")]


@pytest.mark.release
def test_a_call_runs_twice_if_a_plain_worker_outlasts_the_hold(new_releases):
    """The negative control, and the reason for the manual's three steps."""
    old, new = new_releases("redis")
    old_worker = old.worker("-c 1")
    new.call(hold_for(1), "note.delay('stored')")
    old.runs(1)
    old_worker.terminate()
    new.worker("-c 1")
    assert new.runs(2) == [("new", "stored"), ("old", "stored")]


@pytest.mark.release
def test_new_workers_take_over_from_a_plain_one_that_a_quorum_queue_has_filled(new_releases):
    """A held message counts towards the prefetch limit there, so the old worker takes no more."""
    old, new = new_releases("quorum")
    old_worker = old.worker("-c 1 --prefetch-multiplier 2")
    new.call("for number in range(5): note.delay(number)", "alert.delay(5)")
    wait_for_messages(old_worker, 2)
    new.worker("-c 1")
    assert new.runs(6) == [("new", number) for number in range(6)]
    assert old_worker.terminate() == 0
    new.call("note.delay(6)")
    assert new.runs(7) == [("new", number) for number in range(7)]


@pytest.mark.release
@pytest.mark.parametrize("server", BROKERS)
def test_a_revert_to_plain_celery_strands_no_queued_call(new_releases, server):
    old, new = new_releases(server)
    old.worker("-c 1")
    new.call(hold_for(3), "for number in range(6): note.delay(number)")
    assert old.runs(6) == [("old", number) for number in range(6)]


@pytest.mark.release
@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_short_visibility_timeout_does_not_multiply_a_call(new_releases, is_guarded):
    old, new = new_releases("sqs", visibility_timeout=3)
    old_worker = old.worker("-c 1")
    unguard = "" if is_guarded else "plain_workers._may_be_redelivered = lambda _: False"
    new.call(hold_for(10), unguard, "note.delay('stored')")
    old.runs(1 if is_guarded else 2)
    assert (old_worker.output().count("] received") == 1) is is_guarded


@pytest.mark.release
def test_flower_shows_the_hold_only_while_a_plain_worker_has_the_call(new_releases, lab):
    (old, new), port = new_releases("redis"), lab.port()
    url = f"http://127.0.0.1:{port}"
    old.allow(port)
    flower = f"-m celery -A {SERVICE} flower --address=127.0.0.1 --port={port} --basic-auth=a:b"
    old.start(flower, url=f"{url}/healthcheck")

    def ask(path):
        options = {"auth": ("a", "b"), "timeout": PATIENCE, "trust_env": False}
        return httpx.get(f"{url}/api/{path}", **options).raise_for_status().json()

    def shown():
        tasks = (each for each in ask("tasks").values() if each["name"] == "note")
        return [(each["state"], each["worker"], bool(each["eta"])) for each in tasks]

    old_worker = old.worker("-c 1 -E --heartbeat-interval 1")
    wait_until(lambda: ask("workers?status=1"), every=0.5)
    new.call("note.delay('stored')")
    wait_until(lambda: shown() == [("RECEIVED", "old@test", True)], every=0.5)
    old_worker.terminate()
    new.worker("-c 1 -E")
    wait_until(lambda: shown() == [("SUCCESS", "new@test", False)], every=0.5)
