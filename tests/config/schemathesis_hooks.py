"""Loaded by schemathesis, as ``schemathesis.toml`` says."""

import re
import secrets
from typing import Any

import schemathesis


@schemathesis.hook
def before_call(_context: Any, case: Any, _kwargs: Any) -> None:
    """Give each request a key of its own, where one phase always sends the same."""
    if case.headers.get("Idempotency-Key") == "0":
        case.headers["Idempotency-Key"] = secrets.token_hex(8)
    body = case.body if isinstance(case.body, dict) else {}
    for values in (case.query, body.get("filter")):
        _name_an_argument(values)


def _name_an_argument(values: Any) -> None:
    """Replace a well-formed ``where``, since no schema can say which arguments a kind has."""
    where = values.get("where") if isinstance(values, dict) else None
    if isinstance(where, str) and where.strip() and re.fullmatch("[^\0]{1,2000}", where):
        values["where"] = "sku=sku-1"
        if "kind" in values:
            del values["where"]
