"""The client of the supplier.

It returns a snapshot in pages. Each page names the revision of its snapshot, and pages of two
revisions are never combined.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import httpx
from django.conf import settings

from inventory.supplier.errors import (
    SnapshotChanging,
    SupplierError,
    SupplierRefused,
    SupplierUnavailable,
    SupplierUnusable,
)
from inventory.supplier.page import MAX_PAGE_BYTES, Page, read_delivery, read_page
from operations.dependencies.deadline import within
from operations.dependencies.http_client import BoundedClient
from operations.formats.retry_after import seconds_of

#: Seconds to wait for a connection.
CONNECT_TIMEOUT = 2.0
PAGE_SIZE = 500
MAX_PAGES = 200
#: How often a fetch starts again because the snapshot has changed between two pages.
MAX_RESTARTS = 3
_HTTP = BoundedClient(
    headers={"Accept-Encoding": "identity"}, timeout=httpx.Timeout(None, connect=CONNECT_TIMEOUT)
)


@dataclass(frozen=True)
class Snapshot:
    """What a user owns at one revision: pieces by sku."""

    revision: int
    items: Mapping[str, int]


class _Changed(Exception):
    """The snapshot has changed between two pages. ``error``: what to raise if it stays so."""

    def __init__(self, error: SupplierError) -> None:
        super().__init__(error)
        self.error = error


def fetch(user: str) -> Snapshot:
    """Fetch the complete snapshot of a user.

    All pages and restarts together take at most the setting ``SUPPLIER_TIMEOUT`` (seconds).

    :raises SupplierError: any of them
    """
    with within(float(settings.SUPPLIER_TIMEOUT)):
        for restarts in range(1 + MAX_RESTARTS):
            try:
                return _fetch(user)
            except _Changed as change:
                if restarts == MAX_RESTARTS:
                    raise change.error from None
    raise AssertionError("The last try returns or raises.")


def order(idempotency_key: str, sku: str, quantity: int) -> int:
    """Order pieces, and return how many were delivered.

    A repeated key orders nothing, and returns the first delivery.

    :raises SupplierError: any but ``SnapshotChanging``
    """
    with within(float(settings.SUPPLIER_TIMEOUT)):
        wanted = {"sku": sku, "quantity": quantity}
        return read_delivery(_request("PUT", f"orders/{_segment(idempotency_key)}", json=wanted))


def _fetch(user: str) -> Snapshot:
    revision: int | None = None
    items: dict[str, int] = {}
    for number in range(1, MAX_PAGES + 1):
        page = _page(user, number)
        if revision is not None and page.revision != revision:
            tries = 1 + MAX_RESTARTS
            raise _Changed(SnapshotChanging(f"It changed during {tries} fetches in a row."))
        revision = page.revision
        _add(items, page, number)
        if page.following is None:
            return Snapshot(revision, items)
        if page.following != number + 1:
            raise SupplierUnusable(f"Page {number} is followed by page {page.following}.")
    raise SupplierUnusable(f"There are more than {MAX_PAGES} pages.")


def _add(items: dict[str, int], page: Page, number: int) -> None:
    earlier = set(items)
    for line, (sku, quantity) in enumerate(page.items, 1):
        if sku in items:
            twice = SupplierUnusable(f"Page {number}, line {line}: {sku} is listed twice.")
            # A line can move to the next page when one before it is added.
            raise _Changed(twice) if sku in earlier else twice
        items[sku] = quantity


def _page(user: str, number: int) -> Page:
    question = {"page": number, "page_size": PAGE_SIZE}
    body = _request("GET", f"users/{_segment(user)}/items", page=number, params=question)
    return read_page(body, number)


def _request(method: str, path: str, *, page: int = 1, **options: Any) -> bytes:
    """Return the body of the response. ``page`` is for messages."""
    url = f"{settings.SUPPLIER_URL.rstrip('/')}/{path}"
    try:
        with _HTTP.of_this_process().stream(method, url, **options) as response:
            if response.status_code != 200:
                raise _refusal(response)
            return _body(response, page)
    except httpx.TimeoutException as error:
        raise SupplierUnavailable(
            f"The supplier took longer than {settings.SUPPLIER_TIMEOUT} s: {error!r}."
        ) from error
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise SupplierUnavailable(f"No response from the supplier: {error!r}.") from error


def _segment(name: str) -> str:
    """The name as one segment of a path, also if it is ``..``."""
    return quote(name, safe="") if name.strip(".") else "%2E" * len(name)


def _body(response: httpx.Response, number: int) -> bytes:
    body = bytearray()
    for chunk in response.iter_raw():
        body += chunk
        if len(body) > MAX_PAGE_BYTES:
            raise SupplierUnusable(f"Page {number}: more than {MAX_PAGE_BYTES} bytes.")
    return bytes(body)


def _refusal(response: httpx.Response) -> SupplierError:
    status = response.status_code
    # 401 is a matter of our credentials; 408, 425 and 429 pass with time.
    if 400 <= status < 500 and status not in {401, 408, 425, 429}:
        return SupplierRefused(f"The supplier refuses with status {status}.")
    error = SupplierUnavailable(f"The supplier responded with status {status}.")
    error.retry_after = seconds_of(response.headers.get("Retry-After"))
    return error
