"""A task's transaction doesn't commit."""

from tests.differential.twins.harm import harm_of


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
