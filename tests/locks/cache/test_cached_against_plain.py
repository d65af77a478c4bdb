"""Random functions, arguments and transactions, with the undecorated function as the control."""

import random
import uuid
from contextlib import contextmanager
from datetime import date
from decimal import Decimal

import pytest
from django.db import transaction

from locks.cache import invalidate, storing
from tests.lab.scripted.models import Counter
from tests.locks.cache.cached_function import declare, elsewhere

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_entries")]

#: The spellings of each argument.
ARGUMENTS = [
    (7, "7", Decimal(7)),
    (uuid.UUID(int=1), str(uuid.UUID(int=1))),
    (date(2020, 1, 2), "2020-01-02"),
    (None,),
    ("None",),
]


def name_of(item):
    return "nothing" if item is None else str(item)


def number(item):
    return Counter.objects.filter(name=name_of(item)).values_list("value", flat=True).first()


def row(item, *_more, **_options):
    return Counter.objects.get(name=name_of(item))


def report(item, *, unit=Decimal("0.50")):
    return {None: (number(item), unit), 7: {number(item)}}


def outcome(function, *args, **kwargs):
    try:
        value = function(*args, **kwargs)
    except Counter.DoesNotExist:
        return "missing"
    return (value, value.value) if isinstance(value, Counter) else value


@contextmanager
def rolled_back():
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


@contextmanager
def rolled_back_by_hand():
    with transaction.atomic():
        savepoint = transaction.savepoint_create()
        yield
        transaction.savepoint_rollback(savepoint)


class Run:
    def __init__(self, seed, *, has_neighbour=False, invalidates=True):
        self.random, self.invalidates = random.Random(seed), invalidates
        self.has_neighbour = has_neighbour
        self.pairs = [(declare(plain), plain) for plain in (number, row, report)]
        inner = self.pairs[0][0]
        self.pairs.append((declare(lambda item: [inner(item)]), lambda item: [number(item)]))

    def compare(self, spellings):
        for function, plain in self.random.sample(self.pairs, 3):
            item = self.random.choice(spellings)
            args, kwargs = self.random.choice([([item], {}), ([], {"item": item})])
            assert outcome(function, *args, **kwargs) == outcome(plain, item), "they disagree"

    def write(self, spellings):
        name = name_of(spellings[0])
        Counter.objects.filter(name=name).delete()
        self.pairs[0][0](spellings[0])  # a state that may never be committed
        if self.random.random() < 0.8:
            Counter.objects.create(name=name, value=self.random.randrange(10**6))
        for function, _ in self.pairs if self.invalidates else ():
            item, way = self.random.choice(spellings), self.random.random()
            if way < 0.1:
                function.invalidate_all()
            elif way < 0.5:
                invalidate(function.on(item="{id}").key({"id": item}))
            else:
                function.invalidate(item)

    def steps(self, count, depth=0):
        for _ in range(count):
            spellings, step = self.random.choice(ARGUMENTS), self.random.random()
            if step < 0.3 and depth < 3:
                blocks = transaction.atomic, transaction.atomic, rolled_back, rolled_back_by_hand
                with self.random.choice(blocks)():
                    self.steps(3, depth + 1)
            elif step < 0.55:
                self.write(spellings)
            if self.has_neighbour and depth and 0.45 < step < 0.6:
                elsewhere(lambda spellings=spellings: self.compare(spellings))
            self.compare(spellings)


@pytest.mark.in_ci("0")
@pytest.mark.parametrize("seed", range(3))
def test_they_agree_on_redis(source, cache_server, monkeypatch, seed):
    monkeypatch.setattr(storing, "COMMIT_AWAITED", 0)
    Run(seed, has_neighbour=True).steps(30)


@pytest.mark.in_ci("0")
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.quick), 1, 2])
def test_they_agree_in_a_test_case(db, settings, seed):
    settings.SEKALI_CACHE_URL = "memory://"
    Run(seed).steps(30)


def test_they_agree_in_a_test_that_commits(source, settings):
    settings.SEKALI_CACHE_URL = "memory://"
    Run(3).steps(30)


def test_they_disagree_without_invalidations(counter):
    with pytest.raises(AssertionError, match="they disagree"):
        Run(0, invalidates=False).steps(30)
