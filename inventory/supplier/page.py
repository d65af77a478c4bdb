"""One page of the supplier's answer, read as it was meant.

Real feeds have compressed bodies that nobody asked for, byte order marks, UTF-16, Latin-1, and
numbers like ``5.0`` and ``"5"``. All of these have one meaning. Whatever has none, or two, is
refused with the number of its line.
"""

import json
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from inventory.limits import LARGEST_NUMBER
from inventory.supplier.errors import SupplierUnavailable, SupplierUnusable

#: Bytes of one page, also after decompression.
MAX_PAGE_BYTES = 1024 * 1024
_LONGEST_SKU = 64
_GZIP_MAGIC = b"\x1f\x8b"
_LIKE_JSON = re.compile(r'[\[{"]|(?:null|true|false|-?[0-9.]+)\Z')
_NUMBER = re.compile(r"([0-9]{1,16})(?:\.0{1,9})?")


@dataclass(frozen=True)
class Page:
    """The items are pairs of sku and quantity. ``following``: the next page; None: the last one."""

    revision: int
    items: list[tuple[str, int]]
    following: int | None


def read_page(body: bytes, number: int) -> Page:
    """Read a body.

    :param number: of the page, for messages
    :raises SupplierUnavailable: it does not look like JSON, so a proxy may have answered
    :raises SupplierUnusable: it has no single meaning
    """
    content = _parse(_decompress(body, number), number)
    listed = content.get("items")
    if not isinstance(listed, list):
        raise SupplierUnusable(f"Page {number}: items is not a list.")
    following = content.get("next")
    return Page(
        _whole(content.get("revision"), f"Page {number}: revision"),
        list(_items(listed, number)),
        # Some say null, some 0, some "".
        _whole(following, f"Page {number}: next") if following else None,
    )


def read_delivery(body: bytes) -> int:
    """Read how many pieces an order has delivered. It raises what :func:`read_page` raises."""
    content = _parse(_decompress(body, 1), 1)
    return _whole(content.get("quantity"), "The delivered quantity")


def _decompress(body: bytes, number: int) -> bytes:
    plain = b""
    while body.startswith(_GZIP_MAGIC):  # it may have several parts
        part = zlib.decompressobj(wbits=31)
        try:
            # A small compressed body can become very large.
            plain += part.decompress(body, MAX_PAGE_BYTES + 1)
        except zlib.error as error:
            raise SupplierUnusable(f"Page {number}: damaged gzip.") from error
        if len(plain) > MAX_PAGE_BYTES:
            raise SupplierUnusable(f"Page {number}: more than {MAX_PAGE_BYTES} bytes.")
        body = part.unused_data
    return plain or body


def _parse(body: bytes, number: int) -> dict[str, Any]:
    text = _decode(body).strip()
    if not _LIKE_JSON.match(text):
        raise SupplierUnavailable(f"The response is not JSON: {text[:40]!r}.")
    try:
        content = json.loads(text, strict=False)
    except (ValueError, RecursionError) as error:
        raise SupplierUnusable(f"Page {number}: not JSON ({error}).") from error
    if not isinstance(content, dict):
        raise SupplierUnusable(f"Page {number}: not a JSON object.")
    return content


def _decode(body: bytes) -> str:
    # What is called Latin-1 is mostly Windows-1252, which lacks five characters.
    for encoding in (json.detect_encoding(body), "cp1252"):
        try:
            return body.decode(encoding)
        except UnicodeDecodeError:
            continue
    return body.decode("latin-1")


def _items(listed: list[Any], number: int) -> Iterator[tuple[str, int]]:
    for line, item in enumerate(listed, 1):
        where = f"Page {number}, line {line}"
        if not isinstance(item, dict):
            raise SupplierUnusable(f"{where}: not an object.")
        sku = item.get("sku")
        if not isinstance(sku, str) or not 0 < len(sku) <= _LONGEST_SKU or not sku.isprintable():
            raise SupplierUnusable(f"{where}: no proper sku.")
        yield sku, _whole(item.get("quantity"), f"{where}: the quantity of {sku}")


def _whole(value: Any, name: str) -> int:
    """The whole number that ``5``, ``5.0``, ``"5"`` or ``"5.0"`` means."""
    if isinstance(value, str) and (match := _NUMBER.fullmatch(value)):
        value = int(match[1])
    elif isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= LARGEST_NUMBER:
        raise SupplierUnusable(f"{name} is not a whole number from 0 to {LARGEST_NUMBER}.")
    return value
