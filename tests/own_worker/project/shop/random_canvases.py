"""Random canvases. The same seed gives the same ones, and each task notes what it was given."""

import itertools
import os
import random
import signal

from celery import chain, chord, current_app, group, shared_task, signals

from shop.notes import is_first_time, note

DEPTH = 3


@signals.before_task_publish.connect
def _note_sent(**_):
    note("sent")


@signals.task_postrun.connect
def _note_ended(kwargs, **_):
    _die_once("after", **kwargs)
    note("ended")


def _die_once(moment, run="", name="", fault="", **_):
    if run == "killed" and fault == moment and is_first_time(name):
        note("death", name, moment)
        os.kill(os.getpid(), signal.SIGKILL)


@shared_task(bind=True)
def step(self, *given, run, name, fault):
    _die_once("before", run, name, fault)
    if fault == "retries" and not self.request.retries:
        raise self.retry(countdown=0)
    note(run, name, given)
    if fault == "raises":
        raise KeyError(name)
    return name


@shared_task(bind=True)
def replaced(self, *_, by):
    return self.replace(current_app.signature(by))


@shared_task
def errback(request, error, traceback, run, name):
    note(run, name, "link_error")


class Builder:
    def __init__(self, run, seed):
        self.run, self.random = run, random.Random(seed)
        self.names = (f"{seed}.{number}" for number in itertools.count())
        self.faults = [""] * 16 + ["before", "after", "retries"] + ["raises"] * 3 * (seed % 3 == 0)

    def step(self, fault=None):
        fault = self.random.choice(self.faults) if fault is None else fault
        return step.s(run=self.run, name=next(self.names), fault=fault)

    def leaf(self):
        leaf, extra = self.step(), self.random.random()
        if extra < 0.15:
            leaf.link(self.step(""))
        elif extra < 0.5:
            leaf.link_error(errback.s(self.run, next(self.names)))
        return leaf

    def several(self, depth):
        return [self.canvas(depth - 1) for _ in range(self.random.randint(1, 3))]

    def canvas(self, depth):
        shapes = ["chain", "group", "chord", "replaced"] + ["leaf"] * 3 * (DEPTH - depth)
        match self.random.choice(shapes) if depth else "leaf":
            case "chain":
                return chain(self.leaf(), *self.several(depth))
            case "group":
                return group(self.several(depth))
            case "chord":
                return chord(self.several(depth), self.canvas(depth - 1))
            case "replaced":
                return replaced.s(by=self.canvas(depth - 1))
        return self.leaf()


def send(run, seeds):
    """Each canvas ends with a task, which shows the canvas's result. Returns Celery's refusals."""
    refused = {}
    for seed in seeds:
        builder = Builder(run, seed)
        try:
            last = builder.step("").on_error(errback.s(run, f"{seed}.end"))
            (builder.canvas(DEPTH) | last).delay()
        except Exception as error:  # noqa: BLE001
            refused[seed] = type(error).__name__
    return refused
