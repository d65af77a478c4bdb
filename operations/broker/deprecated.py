"""Deprecated parts of the ``Broker`` interface, kept for programs of earlier releases."""

from typing import Any, NamedTuple

from sekali.deprecated import renamed, warn


class Marker(NamedTuple):
    """Deprecated: a number that dispatchers wrote to the broker, to notice a loss of its data."""

    number: int | None
    server: str


class DeprecatedMethods:
    """The deprecated methods of ``Broker``. Those for markers now only ping the broker."""

    marker_interval = 1.0
    ready = renamed("ready", "count_ready")
    read_mark = renamed("read_mark", "read_marker")
    write_mark = renamed("write_mark", "write_marker")

    def queue_arguments(self: Any) -> Any:
        warn("Broker.queue_arguments()", "arguments(queue)")
        return self.arguments("")

    def task_queue(self: Any, name: str) -> Any:
        from kombu.entity import Queue  # noqa: PLC0415 (publishing to Redis needs no kombu)

        warn("Broker.task_queue()", "kombu.Queue with arguments(queue)")
        return Queue(name, routing_key=name, queue_arguments=self.arguments(name))

    def read_marker(self: Any, confirmed: int | None = None) -> Marker:  # noqa: ARG002
        warn("Broker.read_marker()", "ping()")
        self.ping()
        return Marker(None, "")

    def write_marker(self: Any, number: int) -> None:  # noqa: ARG002
        warn("Broker.write_marker()", "ping()")
        self.ping()
