"""Notes each of Celery's signals about a task. A worker loads it with ``--include``."""

from celery import signals

from shop.notes import note

NAMES = ("received", "prerun", "postrun", "success", "failure", "retry", "revoked", "rejected")


def _receiver(name):
    def receive(sender=None, request=None, state=None, expired=None, terminated=None, **_):
        task = request.task_name if name == "received" else getattr(sender, "name", None)
        if name == "postrun" and state is None:
            return  # a child that is being killed may or may not get this far
        if task != "shop.tasks.never_ready" or name == "revoked":  # its count depends on speed
            note("signal", name, task, state, expired, terminated)

    return receive


for _name in NAMES:
    getattr(signals, f"task_{_name}").connect(_receiver(_name), weak=False)
