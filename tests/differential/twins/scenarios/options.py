"""An option or an argument works, or is refused."""

import json

from tests.differential.twins.harm import Harm, harm_of
from tests.lab.waiting import wait_until


def repeatable_task_in_chunks(site, fault):
    pks = [site.create("account") for _ in range(3)]
    with site.paused_at(f"upgrading {pks[1]}", site.request, "upgrade_in_chunks", pks):
        fault(site)
    site.finish()
    paid = site.column("SELECT id FROM project_account WHERE id = ANY(%s) AND plan = 'paid'", pks)
    return harm_of(site, wanted=pks, happened=paid)


def atomic_task_in_chunks(site):
    site.request("import_in_chunks", pk := site.create("account"))
    site.finish()
    return harm_of(site, wanted=["a"], happened=site.entries(pk))


def deeply_nested_argument(site):
    site.request("receive_event", json.loads("[" * 250 + "]" * 250))
    site.finish()
    return harm_of(site, wanted=["handled"], happened=site.world.noted("event"))


def call_behind_dead_letter(site):
    """The first price is unreadable, and no operator looks. A call without an order comes last."""
    site.use_only_once()
    site.delay("publish_price", "ten")
    site.finish()
    site.delay("publish_price", "12")
    site.delay("send_mails", ["last"])
    wait_until(lambda: site.world.noted("mail") and len(site.open_calls()) == site.uses_sekali)
    return Harm(lost=2 - len(site.world.noted("price")), failed=site.failed_calls())


def atomic_task_from_celery_call(site, fault):
    """Two of three entries are written, but not committed."""
    pk, entries = site.create("account"), ["a", "b", "c"]
    with site.paused_at("booking c", site.request, "import_by_name", pk, entries):
        fault(site)
    site.finish()
    return harm_of(site, wanted=entries, happened=site.entries(pk))
