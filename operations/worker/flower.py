"""Every hook into Flower, which has no option for either. ``test_flower.py`` covers them."""

import asyncio
import secrets
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from django.conf import settings
from django.db import Error, connection
from django.http.request import split_domain_port, validate_host
from flower.api import BaseApiHandler
from flower.views import BaseHandler
from flower.views.monitor import Healthcheck, Metrics
from tornado.web import HTTPError

from operations.broker import BrokerUnavailable, get_broker
from operations.broker.queue_names import DEAD_LETTER, HOUSEKEEPING
from operations.diagnostics.figures.kind_status import list_kinds
from operations.kinds import registry
from sekali import env

#: What leads here through a tunnel, such as that of ``kubectl port-forward``. No website can have
#: one of these names.
_LOOPBACK = ("localhost", "127.0.0.1", "[::1]")


def prepare() -> list[str]:
    """Check the host and the login of every request, and ask our broker for the queues.

    Returns the logins in ``FLOWER_BASIC_AUTH``, or else a random one, which is printed.
    """
    for handler in (BaseHandler, BaseApiHandler):
        handler.prepare = _after_checks(handler.prepare)
    BaseHandler.get_broker = lambda _: Queues()
    logins = [part for part in env.secret("FLOWER_BASIC_AUTH").split(",") if part]
    if not logins:
        logins = [f"admin:{secrets.token_urlsafe(16)}"]
        sys.stderr.write(f"Flower's user and password: {logins[0]}\n")
    return logins


def _after_checks(prepare: Callable[[Any], None]) -> Callable[[Any], None]:
    def checked(handler: Any) -> None:
        if isinstance(handler, Healthcheck):
            return
        # Otherwise a website could let its name point to this host, and read the answers.
        host, _ = split_domain_port(handler.request.host)
        if not validate_host(host, (*_LOOPBACK, *settings.ALLOWED_HOSTS)):
            raise HTTPError(400, "Unknown host. Add it to ALLOWED_HOSTS.")
        # The only page with data that Flower shows to everybody.
        if isinstance(handler, Metrics) and not handler.current_user:
            raise HTTPError(401)
        prepare(handler)

    return checked


class Queues:
    """Gives a kind's queue the length of its backlog, which waits in PostgreSQL.

    Flower itself would count the few wake-ups. It also needs the management plugin of RabbitMQ, and
    knows only queues that a worker has named.
    """

    async def queues(self, names: Iterable[str]) -> list[dict[str, Any]]:
        """What waits in each queue: these, and all of the platform."""
        ours = (*registry.queues(), HOUSEKEEPING, DEAD_LETTER)
        names = [name.removeprefix(get_broker().prefix) for name in names]
        return await asyncio.to_thread(_count, sorted({*names, *ours}))


def _count(names: Iterable[str]) -> list[dict[str, Any]]:
    broker, backlogs = get_broker(), Counter[str]()
    try:
        for kind in list_kinds():
            backlogs[kind.queue] += kind.pending if registry.find_pulled(kind.kind) else 0
        counts = [(name, backlogs[name] or broker.count_ready(name)) for name in names]
    except Error as error:
        raise HTTPError(503, "The database does not respond.") from error
    except BrokerUnavailable as error:
        raise HTTPError(503, "The broker does not respond.") from error
    finally:
        connection.close()  # each request may get another thread
    return [{"name": name, "messages": n, "messages_ready": n} for name, n in counts]
