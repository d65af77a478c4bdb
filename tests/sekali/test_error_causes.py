"""The walk along an error's causes ends, whatever a project has done to them."""

import sys
from itertools import pairwise

import pytest
from celery import Celery

from operations.celery.calls import refusals, report
from operations.observability.signature import signature_of
from operations.running.attempts.caught_errors import CaughtErrors
from operations.store.database import DatabaseUnavailable, deadline, is_outage
from sekali.error_causes import causes_of


class Odd(Exception):
    """It is false, as an empty list of problems is, and has no hash."""

    __hash__ = None

    def __len__(self):
        return 0

    def __eq__(self, other):
        return True


def circle(length, cls):
    errors = [cls() for _ in range(length)]
    for error, cause in pairwise([*errors, errors[0]]):
        error.__cause__ = cause
    return errors


LENGTHS = 1, 2, 2 * sys.getrecursionlimit()


@pytest.mark.parametrize("length", LENGTHS)
def test_each_cause_comes_once_and_in_order(length):
    errors = circle(length, Odd)
    assert list(map(id, causes_of(errors[0]))) == list(map(id, errors))


@pytest.mark.parametrize("length", LENGTHS)
def test_the_questions_about_an_error_are_answered(length):
    error = circle(length, ValueError)[0]
    assert not report.is_unreachable(Celery(set_as_current=False, fixups=[]).backend, error)
    assert not refusals.is_permanent(error)
    assert refusals.is_outage(error)
    assert not deadline.has_expired(error)
    assert is_outage(circle(length, DatabaseUnavailable)[0])
    assert signature_of("bug", error) == signature_of("bug", ValueError())


@pytest.mark.parametrize("length", LENGTHS)
def test_the_stored_error_of_a_step_is_found_behind_them(length):
    errors, caught = circle(length, ValueError), CaughtErrors()
    caught.stored = {"behind": ("a", errors[-1]), "apart": ("b", ValueError())}
    assert caught.named_by(errors[0]) == ["behind"]
