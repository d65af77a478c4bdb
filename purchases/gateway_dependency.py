"""The dependency ``payments``: every call to the gateway is made inside :func:`gateway_call`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta

from django.conf import settings

from operations import Claim, DependencyError, NotReady
from operations.dependencies import Dependency
from purchases import gateway
from purchases.gateway import Charge

#: Seconds to wait while another request with the same key is in progress.
IN_USE_DELAY = 2.0
#: Each failed attempt uses up one key at most, and the gateway forgets them after a day.
MAX_KEYS = 100


#: A function of the gateway may send two requests: one that acts, one that reads the status.
PAYMENTS = Dependency(
    "payments",
    connect_timeout=gateway.CONNECT_TIMEOUT,
    total_timeout=2 * (gateway.CONNECT_TIMEOUT + settings.STRIPE_TIMEOUT),
    answers=(gateway.GatewayError,),
    # A slow gateway must leave a part of the Celery worker to syncs and restocks.
    share=0.75,
)


@contextmanager
def gateway_call() -> Iterator[None]:
    """Count the call for the dependency, and say what a failure means for the attempt.

    :raises DependencyError: the gateway is unavailable; retry with backoff
    :raises NotReady: the key is in use; ask again soon
    """
    with PAYMENTS.call(), _errors_translated():
        yield


def with_usable_key[T](prefix: str, send: Callable[[str], T | None], first: int = 1) -> T:
    """Send a request under ``{prefix}:{number}``, skipping the keys that are used up.

    Stripe repeats a 500 for as long as it remembers the key, yet may still complete that request.
    So this is only for requests that do no harm when both take effect.

    :param send: returns None to skip a key
    """
    for number in range(first, first + MAX_KEYS):
        with suppress(gateway.KeyConsumed):
            if (result := send(f"{prefix}:{number}")) is not None:
                return result
    raise gateway.GatewayUnavailable(f"It failed under {MAX_KEYS} keys.")


def poll_delay(claim: Claim) -> timedelta:
    """How long to wait before asking again whether the bank has decided.

    That can take weeks, and Stripe allows 500 reads per transaction. A tenth of the operation's age
    makes about 130 polls in two weeks.
    """
    return min(max(claim.row.age / 10, timedelta(minutes=1)), timedelta(hours=6))


def retrieve_charge(payment_intent: str) -> Charge | None:
    """The charge with this id. None: the gateway has none.

    Raises the same as :func:`gateway_call`.
    """
    try:
        with gateway_call():
            return gateway.retrieve(payment_intent)
    except gateway.Rejected:
        return None


def charge_pages(since: datetime, until: datetime) -> Iterator[list[Charge]]:
    """All charges that were created in this time, newest first.

    There is one call for each page, so the time limit of a call does not depend on their number.
    Raises the same as :func:`gateway_call`.
    """
    page, last = "", False
    while not last:
        with gateway_call():
            found = gateway.list_charges(since, until, page)
        yield found.charges
        page, last = found.next_page, not found.next_page


@contextmanager
def _errors_translated() -> Iterator[None]:
    try:
        yield
    except gateway.KeyInUse as error:
        raise NotReady(IN_USE_DELAY, error.detail, dependency=PAYMENTS.name) from error
    except gateway.GatewayUnavailable as error:
        raise DependencyError(PAYMENTS.name, error.detail, retry_after=error.retry_after) from error
