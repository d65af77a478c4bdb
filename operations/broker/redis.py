"""Redis or Valkey as broker: a queue is a list."""

import base64
import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any
from uuid import uuid4

from redis import Redis, RedisError, ResponseError

from locks.shared_pool import shared_client
from operations.broker.errors import BrokerUnavailable
from operations.broker.interface import Broker, DeadMessage
from operations.broker.messages import Outgoing
from operations.broker.queue_names import DEAD_LETTER
from operations.observability import logs
from sekali.celery_settings import PREFIX
from sekali.conf import conf

log = logs.get_logger(__name__)

#: A Lua script that pushes to a list even if Redis is out of memory. A rejected message has already
#: left its queue, and would otherwise be lost.
_PUSH_WHEN_FULL = "#!lua flags=allow-oom\nreturn redis.call('LPUSH', KEYS[1], ARGV[1])"
_UNREADABLE = (ValueError, TypeError, KeyError, AttributeError, RecursionError)
_DEAD_LETTER_ID = re.compile(r"[0-9a-f]{32}:\d{1,9}")


def connect(url: str) -> Redis:
    """Return a client that never retries, so a command fails within ``SEKALI_PUBLISH_TIMEOUT``."""
    return shared_client(url, conf.SEKALI_PUBLISH_TIMEOUT, connect_timeout=1.0)


class RedisBroker(Broker):
    """Publishes to the lists that kombu's transport reads, a whole batch in one round trip."""

    @cached_property
    def _client(self) -> Any:
        return connect(self.url)

    def _send(self, messages: list[Outgoing]) -> None:
        queues: dict[str, list[str]] = defaultdict(list)
        for message in messages:
            name = self.prefix + message.queue
            queues[name].append(_item_of(message, name))
        with _errors_translated(), self._client.pipeline(transaction=False) as pipe:
            for name, items in queues.items():
                pipe.lpush(name, *items)
            pipe.execute()

    def count_ready(self, queue: str) -> int:
        with _errors_translated():
            return int(self._client.llen(self.prefix + queue))

    def fault_of(self, queue: str) -> str:
        with _errors_translated():
            found = self._client.type(self.prefix + queue).decode()
        # The type "none" is fine, because Redis deletes a list when it becomes empty.
        return "" if found in ("list", "none") else f"Its key holds a {found} of another program."

    def prepare_consuming(self, queues: list[str]) -> set[str]:
        # Skip queues whose key is not a list. One such key fails the command that reads them all.
        return set(filter(self.fault_of, queues))

    def unsupported(self) -> str:
        try:
            # Detect cluster mode by asking for keys in two hash slots, which a cluster rejects. A
            # managed server may forbid INFO.
            self._client.exists("sekali:mark", "sekali:mark:2")
        except (RedisError, OSError) as error:
            if isinstance(error, ResponseError) and re.search("(?i)slot|cluster", repr(error)):
                return (
                    "The broker runs in cluster mode, which Celery's Redis transport does not "
                    "support. Set SEKALI_BROKER_URL to a server with cluster mode disabled."
                )
        return ""

    @contextmanager
    def dead_messages(self, limit: int) -> Iterator[Sequence[DeadMessage]]:
        entries: list[bytes]
        with _errors_translated():
            entries = self._client.lrange(self.prefix + DEAD_LETTER, -limit, -1)
        yield [_dead_message(entry) for entry in reversed(entries)]
        if entries:
            with _errors_translated(), self._client.pipeline(transaction=False) as pipe:
                for entry in entries:
                    pipe.lrem(self.prefix + DEAD_LETTER, -1, entry)
                pipe.execute()

    def ping(self) -> None:
        with _errors_translated():
            self._client.ping()
        if reason := self.unsupported():
            raise BrokerUnavailable(reason)


def _item_of(message: Outgoing, queue: str) -> str:
    """Return the message as the JSON that kombu expects in a Redis list."""
    return json.dumps(
        {
            "headers": message.headers,
            "body": message.body.decode(),
            "content-type": "application/json",
            "content-encoding": "utf-8",
            "properties": {
                "delivery_info": {"exchange": "", "routing_key": queue},
                "delivery_tag": message.id,
            },
        }
    )


def push_dead_letter(client: Redis, queue: str, item: bytes, why: str) -> None:
    """Add an entry to the dead letter queue: a JSON object, a line feed and the unchanged item."""
    head = json.dumps({"id": f"{uuid4().hex}:0", "queue": queue, "why": why[:500]}).encode()
    try:
        client.eval(_PUSH_WHEN_FULL, 1, PREFIX + DEAD_LETTER, head + b"\n" + item)
    except ResponseError as error:
        # Log and drop the message, since putting it back would stall its queue.
        log.error("message_dropped", extra={"item": repr(item[:1000]), "reason": str(error)})


def _dead_message(entry: bytes) -> DeadMessage:
    """Parse an entry of the dead letter queue. What can't be parsed becomes the ``body`` whole."""
    head, _, raw = entry.partition(b"\n")
    try:
        about: dict[str, Any] = json.loads(head)
        id, queue, why = str(about["id"]), str(about["queue"]), str(about["why"])
        if not _DEAD_LETTER_ID.fullmatch(id):
            raise ValueError(id)
    except (ValueError, TypeError, KeyError, RecursionError):
        id, queue, why = hashlib.sha256(entry).hexdigest(), DEAD_LETTER, "put there directly"
        raw = entry
    try:
        message = json.loads(raw)
        body, headers, properties = message["body"], message["headers"], message["properties"]
        match properties.get("body_encoding"):
            case "base64":
                body = base64.b64decode(body, validate=True)
            case None | "utf-8":
                body = body.encode()
            case encoding:
                raise ValueError(encoding)
        known = {"body", "headers", "properties"}
        properties = {k: v for k, v in message.items() if k not in known} | properties
        if not isinstance(headers, dict):
            raise TypeError(headers)
    except _UNREADABLE:
        return DeadMessage(id=id, body=raw, queue=queue, why=why)
    return DeadMessage(
        id=id, body=body, queue=queue, headers=headers, properties=properties, why=why
    )


@contextmanager
def _errors_translated() -> Iterator[None]:
    try:
        yield
    except (RedisError, OSError) as error:
        raise BrokerUnavailable(f"{type(error).__name__}: {error}") from error
