"""The brokers and result backends that the manual names. None sets SEKALI_REDIS_URL."""

import json
import re
import secrets
from urllib.request import Request, urlopen

import pytest

from tests.lab.closed_port import CLOSED_PORT
from tests.lab.sentinels import Sentinels
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.release

CALLS = (
    "note.delay('at once')",
    "note.apply_async(['delayed'], countdown=1)",
    "note.delay('retried', retries=1)",
)
RUNS = [("shop", "at once"), ("shop", "delayed"), ("shop", "retried")]
SOURCES = (
    "from operations.operators.diagnostics.exporter.collector import SekaliCollector",
    "(up,) = (each for each in SekaliCollector().collect() if each.name.endswith('source_up'))",
    "print(*(f'{each.labels[\"source\"]}={each.value:g}' for each in up.samples))",
)


def on_sqs(new_service, sqs, **options):
    options |= {"is_secure": False, "region": "us-east-1", "wait_time_seconds": 1}
    shop = new_service("shop", f"sqs://testing:testing@{sqs}", broker_transport_options=options)
    shop.env["AWS_ENDPOINT_URL"] = f"http://{sqs}"
    return shop


def new_sqs_queue(sqs):
    headers = {
        "X-Amz-Target": "AmazonSQS.CreateQueue",
        "Content-Type": "application/x-amz-json-1.0",
        "Authorization": "AWS4-HMAC-SHA256 Credential=testing/20260101/us-east-1/sqs/aws4_request",
    }
    body = json.dumps({"QueueName": secrets.token_hex(8)}).encode()
    with urlopen(Request(f"http://{sqs}/", body, headers)) as response:
        return json.load(response)["QueueUrl"]


@pytest.mark.parametrize("is_durable", [True])
@pytest.mark.parametrize("server", ["sqs", "rabbit"])
def test_tasks_doctor_and_metrics_need_no_redis(request, new_service, server):
    found = request.getfixturevalue(server)
    shop = on_sqs(new_service, found) if server == "sqs" else new_service("shop", found.url)
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "2"
    shop.call("note.delay('was lost')", "assert app.control.purge()", *CALLS)
    shop.worker("-c 1")
    assert shop.runs(4) == [*RUNS, ("shop", "was lost")]
    assert "Redis" not in shop.manage("doctor")
    sources = shop.call(*SOURCES)
    assert "broker=1" in sources
    assert [each for each in sources if each.endswith("=0")] == []


def test_what_sqs_will_never_take_raises_and_holds_up_nothing(new_service, sqs, is_durable):
    shop = on_sqs(new_service, sqs, predefined_queues={"celery": {"url": new_sqs_queue(sqs)}})
    refused = "note.apply_async(['unknown'], queue='unknown')", "note.delay('big', 'x' * 2**21)"
    errors = shop.call(
        *(f"print(error_of(lambda: {call}))" for call in refused),
        "from django.db import transaction",
        *(f"with transaction.atomic(): error_of(lambda: {call})" for call in refused),
        *CALLS,
    )
    assert errors == ["UndefinedQueueException", "ClientError"]
    shop.worker("-c 1")
    assert shop.runs(3) == RUNS
    if is_durable:  # after a commit, nobody is left to take an error
        big, unknown = sorted(shop.dead_letters())
        assert "InvalidParameterValue" in big
        assert "predefined_queues" in unknown
        assert shop.column("SELECT count(*) FROM operations_operation") == [5]


@pytest.mark.parametrize("is_durable", [True])
def test_purged_calls_on_sqs_all_run_once_a_worker_starts(new_service, sqs):
    """Until then their queue gets one probe for all of them, which is enough for an autoscaler."""
    queues = {name: {"url": new_sqs_queue(sqs)} for name in ("celery", "other")}
    shop = on_sqs(new_service, sqs, predefined_queues=queues)
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "2"
    shop.call(
        "from django.db import transaction",
        "for number in range(5): note.delay(f'purged {number}')",
        "with transaction.atomic(): note.apply_async(['unknown'], queue='unknown')",
        "assert app.control.purge()",
    )
    dispatching = shop.worker("-c 1 -Q other")
    wait_until(lambda: "once a worker with make_durable() reads it" in dispatching.output())
    shop.worker("-c 1")
    assert shop.runs(5) == [("shop", f"purged {number}") for number in range(5)]


def test_a_full_queue_holds_up_no_other(new_service, rabbit, is_durable):
    shop = new_service("shop", rabbit.url, broker_transport_options={"confirm_publish": True})
    shop.env["SEKALI_PUBLISH_PAUSE"] = "1"
    with rabbit.connect() as connection:
        limit = {"x-max-length": 1, "x-overflow": "reject-publish"}
        connection.channel().queue_declare("full", durable=True, auto_delete=False, arguments=limit)
    shop.call(
        "from kombu import Queue",
        "full = Queue('full', no_declare=True)",
        "for _ in range(250): error_of(lambda: note.apply_async(['held'], queue=full))",
        *CALLS,
    )
    worker = shop.worker()
    assert shop.runs(3) == RUNS
    assert "broker_unavailable" not in worker.output()
    if is_durable:  # plain Celery has raised for all but one
        assert shop.dead_letters() == []
        with rabbit.connect() as connection:
            channel = connection.channel()
            for _ in range(2):
                wait_until(lambda: channel.basic_get("full", no_ack=True))


@pytest.mark.parametrize(
    ("server", "join"), [("broker", ";".join), ("rabbit", list)], ids=["redis", "rabbitmq"]
)
def test_a_cluster_whose_first_node_is_down(request, new_service, server, join):
    url = request.getfixturevalue(server).url
    shop = new_service("shop", join([re.sub(r"(?<=\.1:)\d+", str(CLOSED_PORT), url), url]))
    shop.call(*CALLS)
    shop.worker()
    assert shop.runs(3) == RUNS


def test_sentinel(new_service, lab):
    with Sentinels(lab) as sentinels:
        shop = new_service(
            "shop", sentinels.url(), broker_transport_options={"master_name": "mymaster"}
        )
        shop.allow(sentinels.master(0).get_connection_kwargs()["port"])
        shop.call(*CALLS)
        shop.worker()
        assert shop.runs(3) == RUNS


def test_quorum_queues(new_service, rabbit):
    shop = new_service(
        "shop",
        rabbit.url,
        task_default_queue="replicated",
        task_default_queue_type="quorum",
        task_default_exchange_type="topic",
        broker_transport_options={"confirm_publish": True},
    )
    shop.worker()
    shop.call(*CALLS)
    assert shop.runs(3) == RUNS


@pytest.mark.parametrize("backend", ["rpc://", "django-db"])
def test_result_backends(new_service, rabbit, backend):
    shop = new_service("shop", rabbit.url, result_backend=backend, apps=["django_celery_results"])
    shop.manage("migrate", "django_celery_results")
    shop.worker()
    results = shop.call(*(f"print({call}.get(timeout=120))" for call in CALLS))
    assert " ".join(results) == "at once delayed retried"


def test_a_long_transaction_gives_one_message_for_each_call(new_service, broker):
    shop = new_service("shop", broker.url)
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "1"
    shop.worker("-P solo -Q other")
    shop.call(
        "import time; from django.db import transaction",
        "with transaction.atomic():",
        "    transaction.on_commit(lambda: time.sleep(1))",  # the dispatcher sees the calls first
        "    for _ in range(1000): note.delay('')",
        "    time.sleep(1)",
    )
    with broker.client() as client:
        wait_until(lambda: client.llen("celery") >= 1000)
        assert client.llen("celery") == 1000
