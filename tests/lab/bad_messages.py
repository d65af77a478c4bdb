"""Messages that no worker can handle, one for each reason, for any broker."""

import base64
import json
import uuid
from dataclasses import dataclass, field
from typing import Any

import amqp

from operations.engine.broker.messages import BODY, Outgoing, queue_name

KIND = "scripted.local"
#: The name of that operation's queue on the server.
QUEUE = queue_name(KIND)
UNKNOWN = "elsewhere.send_mail"


@dataclass(frozen=True)
class Bad:
    """A message in parts, for any broker."""

    name: str
    body: bytes = b""
    headers: Any = field(default_factory=dict)
    content_type: str = "application/json"

    @property
    def as_item(self) -> bytes:
        """The list item, as kombu writes it."""
        return json.dumps(
            {
                "body": base64.b64encode(self.body).decode(),
                "headers": self.headers,
                "content-type": self.content_type,
                "content-encoding": "utf-8",
                "properties": {
                    "body_encoding": "base64",
                    "delivery_info": {"exchange": "", "routing_key": QUEUE},
                    "delivery_tag": str(uuid.uuid4()),
                    "delivery_mode": 2,
                    "priority": 0,
                },
            }
        ).encode()

    def publish(self, channel: amqp.Channel, queue: str) -> None:
        """Send it through RabbitMQ."""
        message = amqp.Message(
            self.body,
            content_type=self.content_type,
            content_encoding="utf-8",
            application_headers=self.headers,
            delivery_mode=2,
        )
        channel.basic_publish(message, exchange="", routing_key=queue)


def message_of(id, kind=KIND):
    """A message as Sekali publishes it."""
    good = Outgoing(kind, str(id), kind)
    return Bad("good", BODY, good.headers)


def _bad(name: str, *, body: bytes = BODY, **headers: Any) -> Bad:
    """A good message of a call that does not exist, changed in one way."""
    made = message_of(uuid.uuid4()).headers | headers
    return Bad(name, body, {key: value for key, value in made.items() if value != "absent"})


def everywhere() -> list[Bad]:
    """Messages that every broker accepts."""
    good = message_of(uuid.uuid4()).headers
    return [
        _bad("no such call"),
        _bad("unknown task", task=UNKNOWN),
        _bad("unknown operation", task=f"operation:{UNKNOWN}"),
        _bad("unknown operation, unprintable", task="operation:a\x00b"),
        _bad("unknown operation, no id", task=f"operation:{UNKNOWN}", id="absent"),
        _bad("no id", id="absent"),
        _bad("id is a number", id=7),
        _bad("bytes for a body", body=b"\xff\xfe\x00garbage"),
        _bad("empty body", body=b" "),
        _bad("deep body", body=b"[" * 5000),
        _bad("body is an object", body=b'{"id": 1}'),
        _bad("bad eta", eta="tomorrow"),
        _bad("bad expires", expires=[1]),
        _bad("bad time limits", timelimit="long"),
        _bad("bad stamps", stamped_headers=5, stamps=6),
        _bad("unknown compression", compression="x-none"),
        _bad("large", body=b"x" * 300_000),
        Bad("pickle", b"cos\nsystem\n", good, content_type="application/x-python"),
        Bad("text", b"hello", good, content_type="text/plain"),
    ]
