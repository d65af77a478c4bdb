"""A task is interrupted halfway."""

import signal
import time

from tests.differential.twins.harm import harm_of
from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until

PAYMENTS = "-c 1 -n payments -Q payments"
TIME_LIMIT = 10


def mail(site, fault, addresses=("c",)):
    """The mail to "c" has just left."""
    with site.paused_at("mailed c", site.delay, "send_mails", addresses):
        fault(site)
    site.finish()
    return harm_of(site, wanted=addresses, happened=site.world.noted("mail"))


def loop_of_mails(site, fault):
    return mail(site, fault, ["a", "b", "c", "d", "e"])


def periodic_sweep(site, fault):
    """The fault comes between a mail and its flag. The next period begins during any rerun."""
    pks = [site.create("account") for _ in range(4)]
    gate = site.world.close_gate(f"mailed {pks[1]}")
    site.delay("send_reminders", pks)
    wait_until(gate.waiting)
    fault(site)
    site.delay("send_reminders", pks)
    wait_until(lambda: gate.waiting() == 1 + len(site.open_calls()))  # the lost run still counts
    gate.open()
    site.finish()
    return harm_of(site, wanted=pks, happened=site.world.noted("mail"))


def atomic_import(site, fault, task="import_entries", announcement=None):
    """Two of three entries are written, but not committed."""
    pk, entries = site.create("account"), ["a", "b", "c"]
    with site.paused_at("booking c", site.delay, task, pk, entries, announcement):
        fault(site)
    site.finish()
    wanted = [*entries, announcement] if announcement else entries
    return harm_of(site, wanted=wanted, happened=site.entries(pk) + site.world.noted("mail"))


def import_with_acks_late(site, fault):
    return atomic_import(site, fault, task="import_with_acks_late")


def atomic_import_that_mails(site, fault):
    return atomic_import(site, fault, announcement="The import has begun.")


def charge_without_database(site, *, stores_results=True, is_declined=False):
    """A deploy stops the database's proxy, and kills the worker after its charge has succeeded."""
    backend = {"CELERY_RESULT_BACKEND": site.broker.url} if stores_results else {}
    site.restart_with(**backend)
    with Proxy(site.postgres.url_of("postgres")) as proxy:
        worker = site.add_worker(PAYMENTS, PGPORT=str(proxy.port), **backend)
        with site.paused_at("charging", site.request, "place_order", is_declined):
            proxy.close()
    ending, effect = ("raised unexpected", "refunded") if is_declined else ("succeeded", "shipped")
    wait_until(lambda: ending in worker.output() and site.world.noted(effect))
    wait_until(lambda: len(site.open_calls()) == site.uses_sekali)  # whose charge seems to run
    worker.kill()
    site.outlast_silence()
    return _harm_to_order(site)


def charge_without_database_or_result(site):
    return charge_without_database(site, stores_results=False)


def declined_charge_without_database(site):
    """The same deploy kills the worker after its charge has failed, and has sent the errback."""
    return charge_without_database(site, is_declined=True)


def charge_without_broker_or_database(site):
    """The charge returns in time, but its worker reads no result until the broker is back."""
    site.use_only_once()
    site.lose_worker(signal.SIGKILL)  # so that only the next one reports its calls
    with Proxy(site.postgres.url_of("postgres")) as proxy:
        worker = site.add_worker(PAYMENTS, PGPORT=str(proxy.port))
        with site.paused_at("charging", site.request, "place_urgent_order", TIME_LIMIT):
            wait_until(site.has_accepted_calls)
            proxy.black_hole()
            site.broker.shut_down()
            wait_until(lambda: "Connection to broker lost" in worker.output())
        wait_until(lambda: "succeeded" in worker.output())
        time.sleep(TIME_LIMIT)
        proxy.heal()
        site.broker.start()
        site.start_worker()
        if not site.uses_sekali:
            wait_until(lambda: site.world.noted("refunded"))
        site.finish()
    # The paid order counts as closed, so a refund is one too many. Only the first refund counts,
    # because plain Celery reports every hard time limit twice.
    return harm_of(site, wanted=["order"], happened=["order", *site.world.noted("refunded")[:1]])


def frozen_charge(site):
    backend = {"CELERY_RESULT_BACKEND": site.broker.url}
    site.restart_with(**backend)
    worker = site.add_worker(PAYMENTS, **backend)
    with site.paused_at("charging", site.request, "place_order"):
        worker.stop()
        site.outlast_silence()
        worker.cont()
    wait_until(lambda: site.world.noted("shipped"))
    return _harm_to_order(site)


def _harm_to_order(site):
    """An order that is both shipped and refunded counts as closed twice."""
    site.finish()
    return harm_of(site, wanted=["order"], happened=site.world.noted("shipped", "refunded"))
