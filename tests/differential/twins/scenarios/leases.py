"""Work competes for a lock, or loses it."""

import time

from tests.differential.twins.harm import harm_of
from tests.differential.twins.sites import LOCK_TTL
from tests.lab.waiting import wait_until


def lease_on_task(site, task="debit", tries=1):
    """Three debits arrive while a fourth has the account."""
    pk = site.create("account")
    with site.paused_at("booking a", site.delay, task, pk, "a"):
        for entry in "bcd":
            site.delay(task, pk, entry)
        site.wait_for_rival(tries)
    site.finish()
    return harm_of(site, wanted="abcd", happened=site.entries(pk))


def lease_on_helper(site):
    return lease_on_task(site, task="debit_through_helper")


def long_wait_for_holder(site):
    """Five tries span at least a second. That exceeds the limit, which is usually an hour."""
    if site.uses_sekali:
        site.restart_with(SEKALI_DEFER_LIMIT="0.5")
    return lease_on_task(site, tries=5)


def work_outlasts_ttl(site):
    pk = site.create("account")
    with site.paused_at("booking a", site.delay, "debit", pk, "a"):
        time.sleep(LOCK_TTL + 1)  # skipping this time would also skip the renewals
        site.delay("debit", pk, "b")
        wait_until(lambda: site.entries(pk) or (site.uses_sekali and site.has_rival()))
    site.finish()
    return harm_of(site, wanted="ab", happened=site.entries(pk))


def debounce(site):
    """A document is edited three more times while its preview is being rendered."""
    pk = site.create("document")
    with site.paused_at("rendering 1", site.request, "edit", pk, 1):
        for version in (2, 3, 4):
            site.request("edit", pk, version)
            site.wait_for_rival()
    return _harm_of_previews(site, newest=4)


def debounced_holder(site, fault):
    """The fault hits a preview, and then the document is edited again."""
    pk = site.create("document")
    with site.paused_at("rendering 1", site.request, "edit", pk, 1):
        fault(site)
        site.request("edit", pk, 2)
    return _harm_of_previews(site, newest=2)


def _harm_of_previews(site, newest):
    """Earlier versions may be skipped, but the newest must be rendered last."""
    site.finish()
    previews = site.world.noted("preview")
    stale = int(previews[-1:] != [newest])
    return harm_of(site, wanted={*previews, newest}, happened=previews, stale=stale)


def opposite_orders_in_tasks(site):
    """The plain twin uses ``select_for_update()``."""
    pks, _ = _cross_transfers(site, site.delay, "transfer")
    site.finish()
    return _harm_of_transfers(site, *pks)


def opposite_orders_in_views(site):
    pks, requests = _cross_transfers(site, site.begin_request, "transfer_in_view")
    for request in requests:
        request.result()
    return _harm_of_transfers(site, *pks)


def _cross_transfers(site, start, name):
    """Let each of two transfers take its first account before either asks for its second."""
    first, second = site.create("account"), site.create("account")
    gate = site.world.close_gate("booking out")
    started = [start(name, first, second), start(name, second, first)]
    wait_until(lambda: gate.waiting() == 2)
    gate.open()
    return (first, second), started


def _harm_of_transfers(site, first, second):
    booked = site.entries(first) + site.entries(second)
    return harm_of(site, wanted=["out", "in"] * 2, happened=booked)


def lock_ends_before_commit(site):
    """A second request arrives when the first has left its lock's block, but hasn't committed."""
    pk = site.create("account")
    gate = site.world.close_gate("booking b")
    with site.paused_at("responding to a", site.begin_request, "check_out", pk, "a") as first:
        second = site.begin_request("check_out", pk, "b")
        wait_until(lambda: gate.waiting() or (site.uses_sekali and site.has_rival()))
    first.result()
    gate.open()
    second.result()
    return harm_of(site, wanted="ab", happened=site.entries(pk))


def lone_holder(site, fault, task="debit"):
    pk = site.create("account")
    with site.paused_at("booking a", site.delay, task, pk, "a"):
        fault(site)
    site.finish()
    return harm_of(site, wanted="a", happened=site.entries(pk))


def lone_helper(site, fault):
    return lone_holder(site, fault, task="debit_through_helper")


def atomic_holder_that_mails(site, fault):
    """The plain twin uses ``select_for_update()``, which needs no Redis."""
    pk = site.create("account")
    with site.paused_at("mailed receipt", site.delay, "debit_with_receipt", pk, "a"):
        fault(site)
    site.finish()
    happened = site.entries(pk) + site.world.noted("mail")
    return harm_of(site, wanted=["a", "receipt"], happened=happened)


def holder_and_rival(site, fault, task="debit"):
    """After the fault, a second debit goes as far as it can before the first one writes."""
    pk = site.create("account")
    blocked = "SELECT pid FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'"
    with site.paused_at("booking a", site.delay, task, pk, "a"):
        fault(site)
        site.delay(task, pk, "b")
        wait_until(lambda: len(site.open_calls()) == 1 or site.column(blocked))
    site.finish()
    return harm_of(site, wanted="ab", happened=site.entries(pk))


def atomic_holder_and_rival(site, fault):
    """The plain twin uses ``select_for_update()``, which needs no Redis."""
    return holder_and_rival(site, fault, task="debit_atomically")


def view_in_its_lock(site, fault):
    """A view has charged a card. Its client resends the request only if it's invited to."""
    return _check_out(site, fault, "booking a", _invites_repeat)


def view_after_its_lock(site, fault):
    return _check_out(site, fault, "responding to a", _invites_repeat)


def client_resends_any_5xx(site, fault):
    return _check_out(site, fault, "responding to a", lambda response: response.is_server_error)


def _invites_repeat(response):
    return "Retry-After" in response.headers


def _check_out(site, fault, gate, should_resend):
    pk = site.create("account")
    with site.paused_at(gate, site.begin_request, "check_out", pk, "a") as request:
        fault(site)
    if should_resend(request.result()):
        site.request("check_out", pk, "a")
    charges = ["charge" for _ in site.world.noted("charge")]
    return harm_of(site, wanted=["a", "charge"], happened=site.entries(pk) + charges)
