"""The endpoints of the gateway: authentication, idempotency keys, faults, then the call itself."""

import asyncio
import base64
import binascii
from collections.abc import Callable, Collection, Mapping
from typing import Any

from deploy.sandbox.database import Database
from deploy.sandbox.faults import GATEWAY_MODES, NO_FAULT, Fault, Faults
from deploy.sandbox.gateway import stripe_objects
from deploy.sandbox.gateway.disputes import Disputes
from deploy.sandbox.gateway.endpoint_types import Action, Answer, Prepare, Read
from deploy.sandbox.gateway.errors import GatewayError
from deploy.sandbox.gateway.form_parameters import Params
from deploy.sandbox.gateway.idempotency_keys import Keys
from deploy.sandbox.gateway.intents import Intents
from deploy.sandbox.gateway.refunds import Refunds
from deploy.sandbox.gateway.webhook import Webhook
from deploy.sandbox.http_server import Request, Response, error_response, json_response
from deploy.sandbox.json_body import BadBodyError, read_json
from deploy.sandbox.routing import Route, RouteHandler

_BROKEN = Answer(500, {"error": {"type": "api_error", "message": "The gateway failed on purpose."}})
_DEPENDENCY_FAILED = Answer(424, {"error": {"type": "api_error", "message": "A bank is down."}})
_FAILURES = {
    "error": _BROKEN,
    "error_then_succeed": _BROKEN,
    "dependency_error": _DEPENDENCY_FAILED,
}
#: Fault modes that can apply to a call without a new effect.
_TRANSPORT = {"slow", "drop_reply"}
_READING = _TRANSPORT | {"error", "dependency_error"}


class Gateway:
    """``/gateway/v1/…``, the webhook, and the controls below ``/gateway``."""

    def __init__(self, database: Database, faults: Faults, search_lag: float) -> None:
        self._database = database
        self._faults = faults
        self._keys = Keys(database)
        self.webhook = Webhook(database)
        self._intents = Intents(database, search_lag, self.webhook)
        self._refunds = Refunds(database, self.webhook)
        self._disputes = Disputes(database, self.webhook)

    def routes(self) -> list[Route]:
        """The routes of the gateway."""
        intents, refunds, disputes = self._intents, self._refunds, self._disputes
        writes: dict[str, Prepare] = {
            "payment_intents": intents.create,
            "payment_intents/{id}/confirm": intents.confirm,
            "payment_intents/{id}/cancel": intents.cancel,
            "refunds": refunds.create,
            "customers": intents.cards.create_customer,
            "payment_methods": intents.cards.create,
        }
        reads: dict[str, Read] = {
            "payment_intents": intents.list,
            "payment_intents/search": intents.search,
            "payment_intents/{id}": intents.retrieve,
            "charges/{id}": intents.charge,
            "disputes": disputes.list,
            "refunds": refunds.list,
            "refunds/{id}": refunds.retrieve,
        }
        return [
            *(Route("POST", f"/gateway/v1/{path}", self._write(it)) for path, it in writes.items()),
            *(Route("GET", f"/gateway/v1/{path}", self._read(it)) for path, it in reads.items()),
            Route("POST", "/gateway/forget", self._forget),
            Route("POST", "/gateway/dispute", self._control(disputes.open, key=str)),
            Route("POST", "/gateway/close", self._control(disputes.close, key=str, status=str)),
            Route("GET", "/gateway/reads", self._count_reads),
            Route(
                "POST",
                "/gateway/authenticate",
                self._control(intents.authenticate, client_secret=str, approve=bool),
            ),
            Route("POST", "/gateway/refund", self._control(refunds.decide, id=str, status=str)),
            *self.webhook.routes(),
        ]

    def _read(self, read: Read) -> RouteHandler:
        async def handle(request: Request, path: Mapping[str, str]) -> Response | None:
            request_id = stripe_objects.new_id("req")
            try:
                _authenticate(request)
                self._database.execute(
                    "INSERT INTO counter VALUES ('reads', 1)"
                    " ON CONFLICT (name) DO UPDATE SET value = value + 1"
                )
                fault = await self._apply_fault(_READING, reading=True)
                if fault.mode == "drop_reply":
                    return None
                if fault.mode in _FAILURES:
                    return _response(_FAILURES[fault.mode], request_id)
                return _response(Answer(200, read(Params(request.query), path)), request_id)
            except GatewayError as error:
                return _response(_refusal(error), request_id)

        return handle

    def _write(self, prepare: Prepare) -> RouteHandler:
        async def handle(request: Request, path: Mapping[str, str]) -> Response | None:
            request_id = stripe_objects.new_id("req")
            key = request.headers.get("idempotency-key") or None
            try:
                _authenticate(request)
                params = Params(request.body.decode("utf-8", "replace"))
                if key is not None:
                    stored = self._keys.find(key, request.path, params.fingerprint())
                    if stored is not None:
                        fault = await self._apply_fault(_TRANSPORT, creating=_only_creates(params))
                        if fault.mode == "drop_reply":
                            return None
                        marks = {
                            "Idempotency-Key": key,
                            "Original-Request": stored.request_id,
                            "Idempotent-Replayed": "true",
                            "Request-Id": request_id,
                        }
                        return Response(stored.status, stored.body, marks)
                action = prepare(params, path)
                return await self._execute(action, request, params, key, request_id)
            except GatewayError as error:
                return _response(_refusal(error), request_id, key)

        return handle

    async def _execute(
        self, action: Action, request: Request, params: Params, key: str | None, request_id: str
    ) -> Response | None:
        """Run a call with a new key, and store its answer, also an error."""
        if key is not None:
            self._keys.begin(key)
        try:
            modes = [mode for mode in GATEWAY_MODES if action.charges or mode != "decline"]
            fault = await self._apply_fault(modes, creating=_only_creates(params))
            if fault.mode == "error_then_succeed":
                asyncio.get_running_loop().call_later(fault.delay_s, self._run_late, action, key)
            with self._database.transaction():
                answer = _FAILURES.get(fault.mode) or _run(action, key, fault)
                if key is not None:
                    fingerprint = params.fingerprint()
                    self._keys.store(key, request.path, fingerprint, answer, request_id)
        finally:
            if key is not None:
                self._keys.end(key)
        return None if fault.mode == "drop_reply" else _response(answer, request_id, key)

    def _run_late(self, action: Action, key: str | None) -> None:
        with self._database.transaction():
            _run(action, key, NO_FAULT)

    async def _apply_fault(self, modes: Collection[str], **call: bool) -> Fault:
        fault = self._faults.draw("gateway", modes, **call)
        if fault is not NO_FAULT and fault.mode != "error_then_succeed":
            await asyncio.sleep(fault.delay_s)
        return fault

    async def _count_reads(self, _request: Request, _path: Mapping[str, str]) -> Response:
        row = self._database.row("SELECT value FROM counter WHERE name = 'reads'")
        return json_response(200, {"reads": row["value"] if row else 0})

    async def _forget(self, request: Request, _path: Mapping[str, str]) -> Response:
        try:
            content = read_json(request.body or b"{}")
        except BadBodyError as error:
            return error_response(400, str(error))
        if not isinstance(content, dict) or not set(content) <= {"key"}:
            return error_response(400, 'The body must be {"key": "…"}, or {} for all keys.')
        return json_response(200, {"forgotten": self._keys.forget(content.get("key"))})

    def _control(self, act: Callable[..., Mapping[str, Any]], **fields: type) -> RouteHandler:
        """A route that calls ``act`` with the fields of its JSON body, in one transaction."""

        async def handle(request: Request, _path: Mapping[str, str]) -> Response:
            try:
                body = read_json(request.body)
                if not isinstance(body, dict) or {k: type(v) for k, v in body.items()} != fields:
                    return error_response(400, f"The body needs the fields {', '.join(fields)}.")
                with self._database.transaction():
                    return json_response(200, act(**body))
            except (BadBodyError, GatewayError) as error:
                return error_response(400, str(error))

        return handle


def _run(action: Action, key: str | None, fault: Fault) -> Answer:
    try:
        return action.run(key, fault.mode == "decline")
    except GatewayError as error:
        return _refusal(error)


def _only_creates(params: Params) -> bool:
    """Whether the call is the first half of a payment, which a second call confirms."""
    return all(map(params.text, ("amount", "payment_method"))) and not params.flag("confirm")


def _refusal(error: GatewayError) -> Answer:
    return Answer(error.status, {"error": error.content})


def _response(answer: Answer, request_id: str, key: str | None = None) -> Response:
    headers: dict[str, Any] = {"Request-Id": request_id}
    if key is not None:
        headers["Idempotency-Key"] = key
    return json_response(answer.status, answer.content, headers)


def _authenticate(request: Request) -> None:
    scheme, _, credentials = request.headers.get("authorization", "").partition(" ")
    key = credentials.strip()
    if scheme.lower() == "basic":
        try:
            key = base64.b64decode(key, validate=True).decode().partition(":")[0]
        except binascii.Error, UnicodeDecodeError:
            key = ""
    elif scheme.lower() != "bearer":
        key = ""
    if not key:
        raise GatewayError(401, "No API key given. Send one as Bearer token or Basic user name.")
    if key.startswith(("sk_live_", "rk_live_")):
        # The caller has confused the address or the key.
        raise GatewayError(401, "This is a sandbox. It accepts no live key.")
