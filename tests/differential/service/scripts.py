"""Tasks that do what a script from ``test_random_tasks`` says, and note what Celery tells them."""

import json
import logging
import sys
import threading
import zlib
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import reduce
from itertools import pairwise
from pathlib import Path

from celery import Task, chord, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from django.db import OperationalError
from kombu.exceptions import OperationalError as BrokerError

from tests.differential.service import OPTIONS, _append, app

DEEP = sys.getrecursionlimit() + 10
LARGE = 300_000


class Mute(Exception):
    def __str__(self):
        raise ValueError


class Unprintable(Mute):
    __repr__ = Mute.__str__


class Empty(Exception):
    """It is false, like an error that has a list of problems, and none in it."""

    def __len__(self):
        return 0


class Incomparable(Exception):
    __hash__ = None

    def __eq__(self, other):
        raise ValueError


class NeedsKeyword(Exception):
    def __init__(self, *, code):
        super().__init__(f"The code is {code}.")


class Proxying(Exception):
    """It reads unknown attributes from a response, and so raises no ``AttributeError``."""

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return {}[name]


class Permissive(Exception):
    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)


class WithOwnNames(Exception):
    """Its attributes have names that mean something else on the errors of libraries."""

    dependency = exc = response = method_sig = code = retry_after = operation_name = 7


@dataclass(frozen=True)
class Frozen(Exception):
    code: int = 7


def _nested(depth):
    return reduce(lambda inner, _: [inner], range(depth), [])


def _containing_itself():
    value = []
    value.append(value)
    return value


def _with_notes():
    error = ValueError()
    error.__notes__ = ["A line.\n" * 5_000, 7]
    return error


def _recurse():
    return _recurse()


def _of_a_local_class():
    class Local(Exception):
        pass

    return Local()


VALUES = {
    "none": lambda: None,
    "false": lambda: 0,
    "data": lambda: {"items": [1, 2.5, "é"], "password": "hunter2"},
    "typed": lambda: [datetime(2030, 1, 2, tzinfo=UTC), Decimal("1.10"), b"\xff", (1, 2)],
    "mixed keys": lambda: {1: "a", "b": 2, None: 3},
    "tuple keys": lambda: {(1, 2): 3},
    "false marker": lambda: {"__type__": "unknown", "__value__": 1},
    "nul": lambda: "a\0b",
    "surrogate": lambda: "a\ud800b",
    "nan": lambda: [float("nan"), float("inf")],
    "long number": lambda: 10**5_000,
    "large": lambda: "x" * LARGE,
    "deep": lambda: _nested(200),
    "too deep": lambda: _nested(DEEP),
    "circular": _containing_itself,
    "set": lambda: {1},
    "lock": threading.Lock,
    "generator": lambda: (each for each in "ab"),
    "error": lambda: ValueError("returned"),
    "unprintable": Unprintable,
}
ERRORS = {
    "ordinary": lambda: KeyError("sku"),
    "connection": ConnectionError,
    "database": OperationalError,
    "broker": BrokerError,
    "soft limit": SoftTimeLimitExceeded,
    "stop": StopIteration,
    "syntax": lambda: SyntaxError("wrong", ("file", 1, 2, "text")),
    "decoding": lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "wrong"),
    "recursion": _recurse,
    "notes": _with_notes,
    "local": _of_a_local_class,
    "keyword": lambda: NeedsKeyword(code=7),
    **{cls.__name__: cls for cls in (Mute, Unprintable, Empty, Incomparable, Frozen)},
    **{cls.__name__: cls for cls in (Proxying, Permissive, WithOwnNames)},
    **{f"with {name}": lambda make=make: ValueError(make()) for name, make in VALUES.items()},
}


def _linked(attribute, *errors):
    for error, behind in pairwise(errors):
        object.__setattr__(error, attribute, behind)
    return errors[0]


def _in_its_own_group(error):
    group = ExceptionGroup("Several have failed.", [error, KeyError()])
    _linked("__cause__", error, group)
    return group


#: How an error is related to others. Each function returns the one to raise.
SHAPES = {
    "alone": lambda error: error,
    "wrapped": lambda error: _linked("__cause__", RuntimeError(), error),
    "own cause": lambda error: _linked("__cause__", error, error),
    "circle": lambda error: _linked("__cause__", error, KeyError(), error),
    "circle of contexts": lambda error: _linked("__context__", error, KeyError(), error),
    "long chain": lambda error: _linked("__cause__", error, *map(KeyError, range(DEEP))),
    "group": lambda error: ExceptionGroup("Several have failed.", [error, KeyError()]),
    "circular group": _in_its_own_group,
    "deep group": lambda error: reduce(lambda one, _: ExceptionGroup("", [one]), range(50), error),
}


def _error(step):
    try:
        error = ERRORS[step["error"]]()
    except RecursionError as raised:
        error = raised
    return SHAPES[step["shape"]](error)


def _tell(name, *event):
    _append(f"{OPTIONS['name']}.events", name, *event)


def _summary(value):
    if isinstance(value, BaseException):
        return type(value).__name__
    try:
        text = json.dumps(value, default=lambda each: type(each).__name__)
    except TypeError, ValueError, RecursionError:
        return type(value).__name__
    return text if len(text) < 100 else zlib.crc32(text.encode())


class Hooked(Task):
    def _hook(self, hook, script, *event):
        _tell(script["name"], hook, *event)
        if script["broken_hook"] == hook:
            raise _error(script["hook_error"])

    def before_start(self, _id, args, _kwargs):
        self._hook("before_start", args[0], self.request.retries)

    def on_success(self, value, _id, args, _kwargs):
        self._hook("on_success", args[0], _summary(value))

    def on_retry(self, error, _id, args, *_):
        self._hook("on_retry", args[0], _summary(error))

    def on_failure(self, error, _id, args, *_):
        # Celery replaces an error that it cannot pickle, while a dead letter keeps its type.
        self._hook("on_failure", args[0], _summary(error), _summary(sys.exception()))

    def after_return(self, state, _value, _id, args, *_):
        self._hook("after_return", args[0], state)


@signals.task_postrun.connect
def _tell_state(task, args, state, **_):
    if isinstance(task, Hooked):
        _tell(args[0]["name"], "task_postrun", state)


def _perform(self, script):
    steps = script["steps"]
    step = steps[min(self.request.retries, len(steps) - 1)]
    match step["action"]:
        case "return":
            return VALUES[step["value"]]()
        case "raise":
            raise _error(step)
        case "retry":
            raise self.retry(exc=_error(step), countdown=0)
        case "retry while handling":
            try:
                raise _error(step)
            except Exception:  # noqa: BLE001
                raise self.retry(countdown=0)  # noqa: B904
        case "log":
            logging.getLogger(__name__).error("It goes on.", exc_info=_error(step))
        case "progress":
            self.update_state(state="PROGRESS", meta=VALUES[step["value"]]())
        case "ignore":
            raise Ignore from _error(step)
        case "reject":
            raise Reject(_error(step), requeue=False)
    return "done"


OPTIONS_OF_TASKS = {
    "usual": {},
    "late": {"acks_late": True, "time_limit": 600},
    "autoretry": {"autoretry_for": (Exception,), "default_retry_delay": 0},
    "expecting": {"throws": (Exception,)},
    # Plain Celery has no default retries, so leave out the errors that would get them.
    "atomic": {
        "sekali": {"atomic": True},
        "dont_autoretry_for": (
            ConnectionError,
            OperationalError,
            SoftTimeLimitExceeded,
            ExceptionGroup,
        ),
    },
}
TASKS = {
    name: app.task(_perform, name=name, base=Hooked, bind=True, max_retries=2, **options)
    for name, options in OPTIONS_OF_TASKS.items()
}


@app.task(name="follow")
def follow(value, name):
    _tell(name, "follow", _summary(value))


@app.task(name="errback")
def errback(_request, error, _traceback, name):
    _tell(name, "errback", _summary(error))


@app.task(name="mark")
def mark(name):
    _tell(name, "mark")


def _scripts():
    return json.loads(Path(OPTIONS["directory"], "scripts").read_text())


def send():
    for script in _scripts():
        name = script["name"]
        call = TASKS[script["task"]].s(script).set(task_id=f"{OPTIONS['name']}-{name}")
        call.on_error(errback.s(name))
        link = follow.s(name)
        match script["link"]:
            case "link":
                call.link(link)
            case "chain":
                call |= link
            case "chord" if app.conf.result_backend:
                call = chord([call], link)
        call.delay()


def results():
    """Return the state of each call, with its value or the type of its error."""
    found = {}
    for script in _scripts():
        try:
            meta = app.backend.get_task_meta(f"{OPTIONS['name']}-{script['name']}")
            found[script["name"]] = [meta["status"], _summary(meta["result"])]
        except Exception as error:  # noqa: BLE001
            found[script["name"]] = ["unreadable", type(error).__name__]
    return found
