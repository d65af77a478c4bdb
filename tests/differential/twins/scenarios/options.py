"""An option or an argument works, or is refused."""

import json

from tests.differential.twins.harm import harm_of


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
