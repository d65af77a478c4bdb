"""The client of the Stripe library, with time limits for a whole request.

A request takes at most ``CONNECT_TIMEOUT`` seconds to resolve the host name and connect, and in
total at most the setting ``STRIPE_TIMEOUT`` (seconds) longer. The library's own retries are off.
"""

import json
import ssl
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import httpx
import stripe
from django.conf import settings

from operations.dependencies.deadline import within
from operations.dependencies.http_client import BoundedClient
from operations.formats.retry_after import seconds_of
from purchases.gateway.errors import GatewayUnavailable

CONNECT_TIMEOUT = 3.05
#: Used when the setting STRIPE_TIMEOUT is absent.
READ_TIMEOUT = 15.0
#: Bytes of one answer; a page of a hundred payments has less than one million.
MAX_BODY_BYTES = 16 * 1024 * 1024

# Telemetry writes an id into the home directory and fails each call where there is none.
stripe.enable_telemetry = False

_HTTP = BoundedClient(verify=ssl.create_default_context(cafile=stripe.ca_bundle_path))


def client() -> stripe.StripeClient:
    """The client for the present settings.

    :raises GatewayUnavailable: the setting ``STRIPE_API_KEY`` is empty
    """
    if not settings.STRIPE_API_KEY:
        raise GatewayUnavailable("STRIPE_API_KEY is not set.")
    timeout = float(getattr(settings, "STRIPE_TIMEOUT", READ_TIMEOUT))
    return _client_with(settings.STRIPE_API_KEY, settings.STRIPE_API_BASE.rstrip("/"), timeout)


@lru_cache(maxsize=1)
def _client_with(key: str, base: str, timeout: float) -> stripe.StripeClient:
    return stripe.StripeClient(
        key,
        base_addresses={"api": base} if base else None,
        max_network_retries=0,
        http_client=_TimeLimitedHTTPClient(timeout),
    )


class _TimeLimitedHTTPClient(stripe.HTTPClient):
    """Sends the library's requests.

    The library's own HTTP clients limit only the time of each read. They also treat every
    exception as a lost connection, even the one that a time limit of the attempt raises. This
    client limits the whole request and lets exceptions pass.
    """

    name = "httpx"

    def __init__(self, timeout: float) -> None:
        super().__init__()
        self._timeout = timeout

    def request(  # type: ignore[override]
        self,
        method: str,
        url: str,
        headers: Mapping[str, str] | None,
        post_data: Any = None,
    ) -> tuple[bytes, int, Mapping[str, str]]:
        with (
            within(CONNECT_TIMEOUT + self._timeout),
            _HTTP.of_this_process().stream(
                method,
                url,
                headers=headers,
                content=post_data,
                timeout=httpx.Timeout(self._timeout, connect=CONNECT_TIMEOUT),
            ) as response,
        ):
            body = bytearray()
            for piece in response.iter_bytes():
                body += piece
                if len(body) > MAX_BODY_BYTES:
                    raise GatewayUnavailable(f"A response of more than {MAX_BODY_BYTES} bytes.")
            status, answered = response.status_code, response.headers
        if status >= 400 and not _is_json(body):
            # The library drops the headers of an error that is not JSON.
            raise GatewayUnavailable(
                f"{status}: a response that is not JSON.", seconds_of(answered.get("Retry-After"))
            )
        return bytes(body), status, answered


def _is_json(body: bytearray) -> bool:
    try:
        json.loads(body)
    except ValueError, RecursionError:
        return False
    return True
