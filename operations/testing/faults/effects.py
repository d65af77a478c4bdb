"""Says what an outside call means: whether it has an effect, and whether it has a key."""

import inspect
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Literal
from urllib.parse import parse_qsl, urlsplit
from uuid import UUID

from sekali.annotations import signature_of

#: The names that can only mean an idempotency key, strongest first. Case, "-" and "_" don't count.
KEYS = (
    *("idempotency_key", "x_idempotency_key", "idempotency_token", "paypal_request_id"),
    *("headers.webhook_id", "client_token", "dedup_key", "message_deduplication_id"),
)
_METHODS = ("get", "head", "options", "post", "put", "patch", "delete")
_MAIL = ("send", "send_mail", "send_mass_mail", "mail_admins", "mail_managers")


@dataclass
class Request:
    """A call that leaves the process in production."""

    name: str
    #: "declared" is a function in ``sekali_effects``, and "unknown" is any other mock.
    via: Literal["requests", "httpx", "mail", "declared", "unknown"]
    #: The plain values that the call sends, by their dotted paths.
    values: dict[str, str]
    #: The host or the module.
    service: str = ""
    is_effect: bool = True
    #: False for the HTTP methods that set a state, such as PUT.
    adds_up: bool = True
    fails_silently: bool = False

    @property
    def key(self) -> str | None:
        found = [(_plain(path), value) for path, value in self.values.items() if value]
        return next((v for key in KEYS for at, v in found if at.endswith(_plain(f".{key}"))), None)

    @property
    def subject(self) -> str:
        """The name without a URL, which may come from a test's data."""
        return self.name.partition(" ")[0]

    @property
    def label(self) -> str:
        return "a mail" if self.via == "mail" else self.name

    @property
    def is_http(self) -> bool:
        return self.via in ("requests", "httpx")


def _plain(name: str) -> str:
    return re.sub("[-_]", "", name).lower()


def of_mail(values: Any, *, fails_silently: bool) -> Request:
    return Request("mail", "mail", dict(_leaves(values)), fails_silently=fails_silently)


def of_prepared(library: Any, sent: Any) -> Request:
    """Describe the request object of requests or httpx."""
    body = getattr(sent, "body", None) or getattr(sent, "_content", None)
    parts = {"headers": dict(sent.headers), "data": body}
    return _of_http(library, str(sent.method), str(sent.url), parts)


def _of_http(library: Any, method: str, url: str, parts: Mapping[str, Any]) -> Request:
    method, address = method.upper(), urlsplit(url)
    values = dict(_leaves({"url": url, "query": address.query, **parts}))
    host = address.netloc.rpartition("@")[2]
    path = re.sub(r"(?<=/)(?!v\d+(/|$))[^/]*\d[^/]*", "*", address.path)
    is_effect = method not in ("GET", "HEAD", "OPTIONS") and not _only_reads(values)
    return Request(f"{method} {host}{path}", library, values, host, is_effect, method == "POST")


def _only_reads(values: Mapping[str, str]) -> bool:
    """Recognize the POSTs that their standard defines as reads, in OAuth and GraphQL."""
    query = values.get(".json.query") or values.get(".data.query") or ""
    is_login = values.get(".data.grant_type") == "client_credentials"
    return is_login or bool(re.match(r"\s*(query\b[^{]*)?\{", query))


def of_stand_in(name: str, original: Any, args: Any, kwargs: Any, *, is_declared: bool) -> Request:
    """Describe a call of a mock, or of another replacement for the function ``original``."""
    given = _by_name(original, args, kwargs)
    module = str(getattr(original, "__module__", "")) if inspect.isroutine(original) else ""
    library, function = module.partition(".")[0], getattr(original, "__name__", "")
    if library in ("requests", "httpx") and function in (*_METHODS, "request", "stream"):
        url = given.pop("url", "")
        return _of_http(library, str(given.pop("method", function)), str(url), given)
    if library in ("requests", "httpx") and function == "send" and "request" in given:
        return of_prepared(library, given["request"])
    if module.startswith("django.core.mail") and function in _MAIL:
        return of_mail(given, fails_silently=bool(given.get("fail_silently")))
    via: Any = "declared" if is_declared else "unknown"
    return Request(name, via, dict(_leaves(given)), name.rpartition(".")[0], is_effect=is_declared)


def _by_name(function: Any, args: Any, kwargs: Any) -> dict[str, Any]:
    """Name the positional arguments, if the function's signature is known."""
    names: list[str] = []
    with suppress(TypeError, ValueError):
        parameters = signature_of(function).parameters.values()
        names = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    # A plain mock of a method doesn't get the instance, whose class has the method.
    if names[:1] in (["self"], ["cls"]) and not (args and hasattr(args[0], function.__name__)):
        del names[0]
    return {"": args[len(names) :], **dict(zip(names, args, strict=False)), **kwargs}


def _leaves(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the plain values in an argument, including those in JSON and form data."""
    if isinstance(value, bytes):
        value = value.decode(errors="replace")
    if isinstance(value, str) and path.count(".") == 1:
        with suppress(ValueError):
            if value.startswith(("{", "[")):
                value = json.loads(value)
            elif path in (".data", ".query"):
                value = dict(parse_qsl(value, strict_parsing=True))
    if isinstance(value, Mapping | list | tuple) and path.count(".") < 8:
        for name, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _leaves(each, f"{path}.{name}")
    elif isinstance(value, str | int | float | Decimal | UUID):
        yield path, str(value)
    elif hasattr(type(value), "_meta"):  # a model's instance
        yield path, str(getattr(value, "pk", ""))
