"""The supplier: returns what each user owns, in pages, and delivers orders."""

import asyncio
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any
from urllib.parse import parse_qsl

from deploy.sandbox.database import Database
from deploy.sandbox.faults import MODES, Faults
from deploy.sandbox.http_server import Request, Response, error_response, json_response
from deploy.sandbox.json_body import BadBodyError, read_json
from deploy.sandbox.routing import Route

#: What a user owns by default.
DEFAULT_REVISION = 1
DEFAULT_ITEMS: Sequence[Mapping[str, Any]] = (
    {"sku": "sku-1", "quantity": 1},
    {"sku": "sku-scarce", "quantity": 1},
)
DEFAULT_PAGE_SIZE = 100
LARGEST_PAGE_SIZE = 1000
LARGEST_ORDER = 10**9


class Supplier:
    """``GET /supplier/users/{user}/items``, and the ``PUT`` that sets these items.

    Every page contains the revision of its snapshot. A caller that receives two revisions in one
    fetch has parts of two snapshots.
    """

    def __init__(self, database: Database, faults: Faults) -> None:
        self._database = database
        self._faults = faults

    def routes(self) -> list[Route]:
        """The routes of the supplier."""
        return [
            Route("GET", "/supplier/users/{user}/items", self._items),
            Route("PUT", "/supplier/users/{user}", self._set),
            Route("PUT", "/supplier/orders/{key}", self._order),
            Route("GET", "/supplier/orders", self._deliveries),
        ]

    def calls(self) -> int:
        """The number of calls since the ledger was emptied."""
        row = self._database.row("SELECT value FROM counter WHERE name = 'supplier_calls'")
        return row["value"] if row else 0

    async def _items(self, request: Request, path: Mapping[str, str]) -> Response | None:
        self._count()
        try:
            page, size = _page(request.query)
        except ValueError as error:
            return error_response(400, str(error))

        def read() -> dict[str, Any]:
            revision, items = self._snapshot(path["user"])
            shown = items[(page - 1) * size : page * size]
            following = page + 1 if page * size < len(items) else None
            return {"revision": revision, "items": shown, "next": following}

        return await self._with_faults(read)

    async def _order(self, request: Request, path: Mapping[str, str]) -> Response | None:
        self._count()
        try:
            item = read_json(request.body)
        except BadBodyError as error:
            return error_response(400, str(error))
        if not _is_item(item) or item["quantity"] > LARGEST_ORDER:
            return error_response(400, f"Send a sku, and a quantity from 0 to {LARGEST_ORDER}.")

        def deliver() -> dict[str, Any]:
            insert = "INSERT OR IGNORE INTO delivery (key, sku, quantity) VALUES (?, ?, ?)"
            self._database.execute(insert, path["key"], item["sku"], item["quantity"])
            (row,) = self._database.rows("SELECT * FROM delivery WHERE key = ?", path["key"])
            return dict(row)

        return await self._with_faults(deliver)

    async def _deliveries(self, _request: Request, _path: Mapping[str, str]) -> Response:
        rows = self._database.rows("SELECT * FROM delivery ORDER BY rowid")
        return json_response(200, {"deliveries": [dict(row) for row in rows]})

    async def _with_faults(self, act: Callable[[], dict[str, Any]]) -> Response | None:
        fault = self._faults.draw("supplier", MODES)
        await asyncio.sleep(fault.delay_s)
        if fault.mode == "error":
            return error_response(500, "The supplier failed on purpose.")
        if fault.mode == "decline":
            return error_response(403, "The supplier refuses requests for this user.")
        content = act()
        return None if fault.mode == "drop_reply" else json_response(200, content)

    async def _set(self, request: Request, path: Mapping[str, str]) -> Response:
        try:
            revision, items = _read_snapshot(read_json(request.body))
        except BadBodyError as error:
            return error_response(400, str(error))
        self._database.execute(
            "INSERT OR REPLACE INTO snapshot (user, revision, items) VALUES (?, ?, ?)",
            path["user"],
            revision,
            json.dumps(items),
        )
        return json_response(200, {"revision": revision, "items": items})

    def _snapshot(self, user: str) -> tuple[int, Sequence[Mapping[str, Any]]]:
        row = self._database.row("SELECT revision, items FROM snapshot WHERE user = ?", user)
        if row is None:
            return DEFAULT_REVISION, DEFAULT_ITEMS
        return row["revision"], json.loads(row["items"])

    def _count(self) -> None:
        self._database.execute(
            "INSERT INTO counter (name, value) VALUES ('supplier_calls', 1) "
            "ON CONFLICT (name) DO UPDATE SET value = value + 1"
        )


def _page(query: str) -> tuple[int, int]:
    values = dict(parse_qsl(query, keep_blank_values=True))
    numbers = []
    for name, default, most in (
        ("page", 1, 1_000_000),
        ("page_size", DEFAULT_PAGE_SIZE, LARGEST_PAGE_SIZE),
    ):
        given = values.pop(name, str(default))
        if not (re.fullmatch(r"[0-9]{1,7}", given) and 1 <= int(given) <= most):
            raise ValueError(f"{name} must be a whole number from 1 to {most}.")
        numbers.append(int(given))
    if values:
        raise ValueError(f"Unknown parameter: {next(iter(values))}.")
    return numbers[0], numbers[1]


def _read_snapshot(content: Any) -> tuple[int, list[dict[str, Any]]]:
    if not isinstance(content, dict) or set(content) != {"revision", "items"}:
        raise BadBodyError("The body must be an object with revision and items.")
    revision, items = content["revision"], content["items"]
    if not _is_whole(revision):
        raise BadBodyError("revision must be a whole number, 0 or above.")
    if not isinstance(items, list) or not all(_is_item(item) for item in items):
        raise BadBodyError('items must be a list of {"sku": text, "quantity": whole number}.')
    if len({item["sku"] for item in items}) < len(items):
        raise BadBodyError("Each sku may be listed once.")
    return revision, items


def _is_item(item: Any) -> bool:
    return (
        isinstance(item, dict)
        and set(item) == {"sku", "quantity"}
        and isinstance(item["sku"], str)
        and item["sku"] != ""
        and _is_whole(item["quantity"])
    )


def _is_whole(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0
