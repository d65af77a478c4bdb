"""A transaction commits late, or not at all."""

from tests.differential.twins.harm import Harm, harm_of
from tests.lab.waiting import wait_until


def caught_duplicate(site):
    """The task takes ``IntegrityError`` for "already done", and has no inner ``atomic()``."""
    site.delay("open_account", site.create("account"))
    site.finish()
    return harm_of(site)


def call_from_event_loop(site):
    """The task fails after it has called another one. A mail for it is one too many."""
    site.delay("sign_up")
    site.finish()
    return harm_of(site, wanted=["welcome"], happened=["welcome", *site.world.noted("mail")])


def revoke_and_rollback(site):
    """A view replaces a reminder, and fails. The old reminder is still wanted."""
    site.request("replace_reminder", site.read("schedule_reminder", 5))
    site.finish()
    return harm_of(site, wanted=["reminder"], happened=site.world.noted("mail"))


def terminate_before_commit(site):
    """The task reaches its end while the view that stops it is still in its transaction."""
    view = site.world.close_gate("revoked")
    with site.paused_at("rendering 1", site.read, "start_drawing") as task_id:
        wait_until(site.has_accepted_calls)
        response = site.begin_request("stop_drawing", task_id)
        wait_until(lambda: view.waiting() and len(site.open_calls()) == site.uses_sekali)
    wait_until(lambda: site.world.noted("preview") or not site.open_calls())
    view.open()
    response.result()
    site.finish()
    return Harm(repeated=len(site.world.noted("preview")))
