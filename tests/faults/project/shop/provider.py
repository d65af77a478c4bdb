"""The project's own client of a service. Each test replaces these functions."""


def charge(amount, idempotency_key=None):
    raise NotImplementedError


def was_charged(reference):
    raise NotImplementedError


def notify(text):
    raise NotImplementedError


def track(text):
    raise NotImplementedError


def pause():
    """Do nothing. A test on a real worker replaces this, to hold or kill the task here."""
