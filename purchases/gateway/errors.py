"""The errors of the gateway, and how each answer of Stripe becomes one of them.

======================  =================================  ==============================
exception               Stripe's answer                    the idempotency key
======================  =================================  ==============================
``GatewayUnavailable``  none, no JSON, any other status    send the same key again later
``KeyInUse``            409                                a request with it still runs
``KeyConsumed``         a replayed 5xx or 424              returns this failure for ever
``KeyMismatch``         400 ``idempotency_error``          used with other parameters
``Declined``            402                                returns this answer for ever
``NotRefundable``       400 to a refund, see below         returns this answer for ever
``Rejected``            any other 400 or 404               returns this answer for ever
======================  =================================  ==============================

A charge is not refundable while the customer disputes it, or when its payment method allows none.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import httpx
import stripe

from operations.formats.retry_after import seconds_of


class GatewayError(Exception):
    """The gateway returned no charge and no refund; ``detail`` says what it returned."""

    def __init__(self, detail: str) -> None:
        super().__init__(detail)
        self.detail = detail


class GatewayUnavailable(GatewayError):
    """There is no usable answer. The request may have had its effect.

    ``retry_after``: the seconds that Stripe asks to wait; 0 when it names no time.
    """

    def __init__(self, detail: str, retry_after: float = 0) -> None:
        super().__init__(detail)
        self.args = (detail, retry_after)
        self.retry_after = retry_after


class KeyConsumed(GatewayError):
    """Stripe failed on the first request with this key and repeats that failure.

    It may still complete that request.
    """


class KeyInUse(GatewayError):
    """Another request with this key is in progress."""


class KeyMismatch(GatewayError):
    """This key was used before, with other parameters or for another call."""


class Declined(GatewayError):
    """The card was declined.

    ``code``: the bank's decline code if there is one, else Stripe's error code.
    ``payment_intent``: the id of the PaymentIntent, which stays uncharged.
    """

    def __init__(self, code: str, detail: str, payment_intent: str | None = None) -> None:
        super().__init__(detail)
        self.args = (code, detail, payment_intent)
        self.code = code
        self.payment_intent = payment_intent


class Rejected(GatewayError):
    """Stripe refuses the request itself, for example because of an unknown payment method."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(detail)
        self.args = (code, detail)
        self.code = code


class NotRefundable(GatewayError):
    """This charge cannot be refunded, under any key."""


#: Stripe's codes for :class:`NotRefundable`.
_NOT_REFUNDABLE = {"charge_disputed", "refund_disputed_payment", "charge_not_refundable"}


@contextmanager
def stripe_errors_translated() -> Iterator[None]:
    """Raise a :class:`GatewayError` in place of every exception of the Stripe library."""
    try:
        yield
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise GatewayUnavailable(f"No response from the gateway: {error!r}.") from error
    except stripe.StripeError as error:
        raise _translated(error) from error
    except (AttributeError, KeyError, IndexError, TypeError, ValueError) as error:
        # The library and our own code expect certain members in each answer.
        raise GatewayUnavailable(f"Unreadable response from the gateway: {error!r}.") from error


def decline_reason(problem: dict[str, Any]) -> str:
    """The most precise code in Stripe's description of a declined payment."""
    return str(problem.get("decline_code") or problem.get("code") or "declined")


def _translated(error: stripe.StripeError) -> GatewayError:
    status = error.http_status or 0
    problem = _problem(error)
    detail = f"{status}: {problem.get('message') or error.user_message}"[:500]
    if error.request_id:
        detail = f"{detail} ({error.request_id})"
    if not problem or status in {401, 403, 429} or isinstance(error, stripe.RateLimitError):
        return GatewayUnavailable(detail, _retry_after(error))
    if status not in {400, 402, 404, 409}:  # such as 424: a service behind Stripe has failed
        replayed = (error.headers or {}).get("Idempotent-Replayed") == "true"
        return KeyConsumed(detail) if replayed else GatewayUnavailable(detail, _retry_after(error))
    if status == 409:
        return KeyInUse(detail)
    if isinstance(error, stripe.IdempotencyError):
        return KeyMismatch(detail)
    if status == 402:
        intent = problem.get("payment_intent") or {}
        return Declined(decline_reason(problem), detail, intent.get("id"))
    if problem.get("code") in _NOT_REFUNDABLE:
        return NotRefundable(detail)
    return Rejected(str(problem.get("code") or problem.get("type")), detail)


def _problem(error: stripe.StripeError) -> dict[str, Any]:
    """The ``error`` object of the body; empty when a proxy answered in place of Stripe."""
    body = error.json_body
    problem = body.get("error") if isinstance(body, dict) else None
    return problem if isinstance(problem, dict) else {}


def _retry_after(error: stripe.StripeError) -> float:
    return seconds_of((error.headers or {}).get("Retry-After"))
