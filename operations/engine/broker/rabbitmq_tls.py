"""Verifies the certificate of each RabbitMQ node by the node's own name."""

from typing import Any

from kombu.transport import pyamqp


class SSLTransport(pyamqp.SSLTransport):
    """With ``server_hostname=None``, kombu would expect the first node's name of every node."""

    def establish_connection(self) -> Any:
        client: Any = self.client
        name, options = client.hostname, client.ssl
        if not isinstance(options, dict) or options.get("server_hostname", "") is not None:
            return super().establish_connection()
        client.ssl = options | {"server_hostname": name}
        try:
            return super().establish_connection()
        finally:
            client.hostname, client.ssl = name, options  # kombu replaces "localhost" too
