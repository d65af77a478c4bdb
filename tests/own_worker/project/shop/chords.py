"""Chords whose parts fail, die and lose their results. A part's value names its fault."""

import os
import signal
import time
from pathlib import Path

import psutil
from celery import chord, current_app, group, shared_task, signals

from shop.notes import is_first_time, note, wait_at


@shared_task
def part(name, value):
    if value.startswith("broken") and not Path("fixed.open").exists():
        raise KeyError(value)
    if value == "held":
        note("held", name)
        wait_at("wiped")
    return value


@signals.task_postrun.connect
def _die_after_the_result(args, retval, **_):
    if retval == "dies" and is_first_time(args[0]):
        os.kill(os.getpid(), signal.SIGKILL)


@shared_task
def echo(value):
    return value


@shared_task(bind=True)
def spread(self, name, *values):
    return self.replace(group([part.si(name, value) for value in values]))


@shared_task
def body(results, name):
    note("body", name, results)
    return results


@shared_task
def errback(request, error, traceback, name):
    note("errback", name)


def _canvas(name, fault, shape):
    faulty, other, last = (part.si(name, value) for value in (fault, "other", "last"))
    end = body.s(name).set(task_id=name).on_error(errback.s(name))
    match shape:
        case "flat":
            return chord([faulty, other, last], end), [fault, "other", "last"]
        case "chains":
            return chord([faulty | echo.s(), other | last], end), [fault, "last"]
        case "nested":
            return chord([chord([faulty, other], echo.s()), last], end), [[fault, "other"], "last"]
        case "replaced":
            return chord([spread.si(name, fault, "other"), last], end), [[fault, "other"], "last"]
        case "link":
            return faulty | chord([other, last], end), ["other", "last"]
    raise ValueError(shape)


def send(*faults, shapes=("flat", "chains", "nested", "replaced", "link")):
    """By the name of each chord, what its body must get."""
    expected = {}
    for fault in faults:
        for shape in shapes:
            name = f"{fault}-{shape}"
            canvas, expected[name] = _canvas(name, fault, shape)
            canvas.delay()
    return expected


def send_beside_held(*values):
    """For each value a chord of that name, whose other part is held."""
    for name in values:
        end = body.s(name).on_error(errback.s(name))
        chord([part.si(name, name), part.si(name, "held")], end).delay()


def results(names):
    return {name: current_app.AsyncResult(name).result for name in names}


def send_large(parts):
    """What that has cost this process."""
    echo.delay("warm").get()
    process = psutil.Process()
    started, memory = time.process_time(), process.memory_info().rss
    result = chord([echo.s(number) for number in range(parts)], body.s("large")).delay()
    cost = time.process_time() - started, (process.memory_info().rss - memory) / 1e6
    del result
    return dict(zip(("caller CPU s", "caller MB"), cost, strict=True))
