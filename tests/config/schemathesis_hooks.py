"""Loaded by schemathesis, as ``schemathesis.toml`` says."""

import secrets
from typing import Any

import schemathesis


@schemathesis.hook
def before_call(_context: Any, case: Any, _kwargs: Any) -> None:
    """Give each request a key of its own, where one phase always sends the same."""
    example = f"{case.operation.definition.raw['operationId']}-1"
    if case.headers.get("Idempotency-Key") in ("0", example):
        case.headers["Idempotency-Key"] = secrets.token_hex(8)
    body = case.body if isinstance(case.body, dict) else {}
    for values in (case.query, body.get("filter")):
        _name_an_argument(values)


def _name_an_argument(values: Any) -> None:
    """Replace a well-formed ``where``, since no schema can say which arguments a kind has."""
    where = values.get("where") if isinstance(values, dict) else None
    if not isinstance(where, str):
        return
    if len(where) > 2000:  # in other characters, the web server would refuse the URL first
        values["where"] = "x" * 2001
    elif where.strip() and "\0" not in where:
        values["where"] = "sku=sku-1"
        if "kind" in values:
            del values["where"]
