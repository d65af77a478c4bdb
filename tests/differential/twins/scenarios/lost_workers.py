"""A task is interrupted halfway."""

from tests.differential.twins.harm import harm_of
from tests.lab.waiting import wait_until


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
