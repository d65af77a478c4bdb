"""A cached value becomes wrong."""

from tests.differential.twins.harm import harm_of
from tests.lab.waiting import wait_until


def rejected_token(site):
    """A view invalidates the token and raises, so that its transaction rolls back."""
    pk = site.create("account")
    site.read("ask_provider", pk)
    site.world.note("revocation", pk)
    for _ in range(5):
        site.request("ask_provider", pk)
    return harm_of(site)


def task_reads_own_change(site):
    """The task and its child each mail the plan, before the task ends."""
    pk = _account_with_cached_plan(site)
    with site.paused_at("upgraded", site.delay, "upgrade", pk):
        wait_until(lambda: len(site.world.noted("mail")) == 2)
    site.finish()
    return harm_of(site, stale=site.world.noted("mail").count("free"))


def slow_reader(site):
    """A reader loads the plan before a change, and stores it after the invalidation."""
    pk = site.create("account")
    with site.paused_at("loaded", site.begin_request, "plan", pk) as reader:
        site.request("set_plan", pk, "pro")
    reader.result()
    return harm_of(site, stale=_serves_other_than(site, pk, "pro"))


def constant_invalidation(site):
    """The plan changes during every load. A reader who has no answer after eight loads fails."""
    pk = site.create("account")
    gate = site.world.close_gate("loaded")
    readers = [site.begin_request("plan", pk) for _ in range(16)]
    for number in range(8):
        _change_during_load(site, gate, readers, pk, f"plan {number}")
    site.failed_requests += _unanswered(readers)
    gate.open()
    wait_until(lambda: not _unanswered(readers))
    return harm_of(site, stale=_serves_other_than(site, pk, "plan 7"))


def _change_during_load(site, gate, readers, pk, name):
    """A load lasts until all readers are loading, or have polled five times on average."""
    count = len(_unanswered(readers))
    wait_until(lambda: gate.waiting() or not _unanswered(readers))
    enough = site.redis.count_of("evalsha") + 5 * count
    wait_until(
        lambda: (
            gate.waiting() == len(_unanswered(readers)) or site.redis.count_of("evalsha") >= enough
        )
    )
    site.request("set_plan", pk, name)
    count -= gate.let_pass()
    wait_until(lambda: len(_unanswered(readers)) <= count)


def _unanswered(readers):
    return [reader for reader in readers if not reader.done()]


def restart_with_older_snapshot(site):
    """Redis crashes well after a change, and loads a snapshot from before that change."""
    pk = _account_with_cached_plan(site)
    site.redis.ask("SAVE")
    site.request("set_plan", pk, "pro")
    # Sekali repeats each invalidation a few seconds later, which would hide the fault.
    wait_until(lambda: not site.column("SELECT 1 FROM locks_invalidation"))
    site.redis.kill()
    site.redis.start()
    return harm_of(site, stale=_serves_other_than(site, pk, "pro"))


def change_during_restart(site):
    """Redis saves a snapshot as it stops, and the plan changes before Redis is back."""
    pk = _account_with_cached_plan(site)
    site.redis.ask("SAVE")
    site.redis.shut_down()
    site.request("set_plan", pk, "pro")
    site.redis.start()
    return harm_of(site, stale=_serves_other_than(site, pk, "pro"))


def _account_with_cached_plan(site):
    pk = site.create("account")
    assert not _serves_other_than(site, pk, "free")
    return pk


def _serves_other_than(site, pk, name):
    """Read the plan until it comes from the cache. Return 1 if any read was wrong, and else 0."""
    served = set()

    def is_hit():
        loads = site.world.noted("load")
        served.add(site.read("plan", pk))
        return site.world.noted("load") == loads

    wait_until(is_hit)
    return int(served != {name})
