"""PostgreSQL is down for a while, and nothing else fails."""

from tests.differential.twins.harm import harm_of
from tests.differential.twins.scenarios.lost_workers import PAYMENTS
from tests.lab.waiting import wait_until


def call_from_view(site):
    """Neither the view nor its task needs the database."""
    with site.database_down():
        site.post("/delay/send_mails", json=[["a"]])
    site.finish()
    return harm_of(site, wanted=["a"], happened=site.world.noted("mail"))


def call_from_task(site):
    """Neither task needs the database."""
    _charge_in_outage(site, site.delay, "charge_and_mail", "a")
    wait_until(lambda: site.world.noted("mail"))  # it has no row at first
    site.finish()
    return harm_of(site, wanted=["a"], happened=site.world.noted("mail"))


def link_needs_database(site):
    pk = site.create("account")
    _charge_in_outage(site, site.request, "charge_and_remind", pk)
    wait_until(lambda: site.world.noted("mail") or not site.uses_sekali)  # it has no row at first
    site.finish()
    return harm_of(site, wanted=[pk], happened=site.world.noted("mail"))


def _charge_in_outage(site, start, *arguments):
    worker, gate = site.add_worker(PAYMENTS), site.world.close_gate("charging")
    start(*arguments)
    wait_until(gate.waiting)
    with site.database_down():
        gate.open()
        if site.uses_sekali:
            wait_until(lambda: "attempt_not_settled" in worker.output())
        else:
            site.finish()
