"""Work for the failure lab. Each function returns the names of the runs that must follow."""

from celery import chord

from shop.tasks import gather, work


def single(name, **options):
    work.delay(name, **options)
    return [name]


def mixed(prefix, **options):
    """Plain and delayed calls, retries, a chain, a callback and a chord."""
    names = []

    def step(name, **more):
        names.append(f"{prefix}-{name}")
        return work.si(names[-1], **options, **more)

    for number in range(4):
        step(f"plain-{number}").delay()
    step("delayed").apply_async(countdown=2)
    step("retried", retries=2).delay()
    (step("link-1") | step("link-2") | step("link-3")).delay()
    step("caller").apply_async(link=step("callback"))
    body = gather.s(f"{prefix}-body").set(task_id=f"{prefix}-chord")
    chord([step(f"part-{number}") for number in range(3)], body).delay()
    return [*names, f"{prefix}-retried/1", f"{prefix}-retried/2", f"{prefix}-body"]


def held_canvas(gate):
    """A chain and a chord, each of which has one task that waits at the gate."""
    (work.si("held-link", gate=gate) | work.si("next-link")).delay()
    parts = [work.si("held-part", gate=gate), work.si("other-part")]
    chord(parts, gather.s("held-body").set(task_id="held-chord")).delay()
    return ["held-link", "next-link", "held-part", "other-part", "held-body"]
