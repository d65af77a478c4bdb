"""``sekali calls hand-back``. ``tests/incidents/drills`` follows the whole recipe with workers."""

import json
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db.models.functions import Now
from kombu.transport.native_delayed_delivery import (
    declare_native_delayed_delivery_exchanges_and_queues,
)

from operations.admin.audit_text import sentence
from operations.celery import make_durable
from operations.models import AuditEntry, Operation
from operations.store.ending import announcements
from tests.lab.brokers import rabbit_server
from tests.lab.durable.echo_app import app, echo
from tests.lab.waiting import wait_until

__all__ = ["app", "echo", "rabbit_server"]


def hand_back(*arguments):
    call_command("sekali", "calls", "hand-back", *arguments, "--json", stdout=(out := StringIO()))
    return json.loads(out.getvalue())


def test_a_delayed_call_becomes_a_plain_message_with_its_time(app, echo, broker):
    result = echo.apply_async([7], countdown=86_400)
    due = Operation.objects.get().not_before
    assert hand_back("*", "--reason=Leaving")["handed_back"] == 0  # its task is still durable
    make_durable(app, only=[])
    assert hand_back("*") == {"count": 1, "left": {}}
    assert hand_back("*", "--reason=Leaving") == {"handed_back": 1, "left": {}}
    assert hand_back("*", "--reason=Leaving") == {"handed_back": 0, "left": {}}

    with broker.client() as client:
        (headers,) = (json.loads(text)["headers"] for text in client.lrange("celery", 0, -1))
    assert (headers["id"], headers["eta"]) == (result.id, due.isoformat())
    assert (headers["argsrepr"], headers.get("sekali")) == ("[7]", None)
    call = Operation.objects.get()
    assert call.state == "cancelled"
    assert announcements.find_unannounced([call.kind], may_unpickle=True) == []
    assert sentence(AuditEntry.objects.get()).endswith(f"handed call {call.pk} back to Celery.")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ([], "Name the calls by a pattern"),
        (["misspelt.*"], "No task has a name like"),
        (["*", "--reason="], "--reason is empty"),
        (["*", "--queue=mail"], "unrecognized arguments: --queue"),
        (["*", "--limit=0"], "--limit must be"),
    ],
)
def test_bad_input_is_refused(echo, arguments, error):
    with pytest.raises(CommandError, match=error):
        hand_back(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize("countdown", [86_400, None], ids=["by Celery", "by Sekali"])
def test_with_quorum_queues_the_broker_keeps_a_call_for_the_rest_of_its_delay(
    app, echo, rabbit_server, countdown
):
    """A call without a countdown may have been put off later, such as by a debounce."""
    app.conf.update(
        broker_url=rabbit_server.url,
        broker_transport_options={"confirm_publish": True},
        task_default_queue="replicated",
        task_default_queue_type="quorum",
        task_default_exchange_type="topic",
    )
    with app.connection_for_write() as connection:
        declare_native_delayed_delivery_exchanges_and_queues(connection, "classic")  # as a worker
        channel = connection.default_channel
        echo.apply_async([7], countdown=countdown)
        Operation.objects.update(not_before=Now() + timedelta(seconds=3_000), sent_at=None)
        make_durable(app, only=[])
        assert hand_back("*", "--reason=Leaving")["handed_back"] == 1

        message = wait_until(lambda: channel.basic_get("celery_delayed_11", no_ack=True))
    *bits, key = message.delivery_info["routing_key"].split(".")
    assert (key, len(bits)) == ("replicated", 28)
    assert 2_048 <= int("".join(bits), 2) <= 3_000
    assert message.headers["eta"] == Operation.objects.get().not_before.isoformat()
