"""The dead letters of a task or an operation that is no longer in the code."""

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db.models.functions import Now

from operations.celery.tasks import declaration
from operations.definitions import registry
from operations.formats.choices import RunAction
from operations.models import DeadLetter, IdempotencyRecord, Operation, ReplayRun
from operations.operators.dead_letters.skip_reasons import find_obstacles
from operations.store.housekeeping.prune import prune
from tests.operations.operators.dead_letters.dead import advance, dead_letter, die
from tests.operations.operators.dead_letters.runs import counts, start

pytestmark = pytest.mark.usefixtures("own_kinds")

KIND = "celery:shop.legacy"


@pytest.fixture
def letter(database, durable_app):
    options = {"key_retention": timedelta(days=300), "dead_letter_retention": timedelta(days=1)}

    @durable_app.task(name="shop.legacy", shared=False, lazy=False, sekali=options)
    def legacy(): ...

    legacy.apply_async(key="once")
    letter = die(Operation.objects.get().pk, KIND)
    del registry._kinds[KIND], declaration.tasks[KIND], durable_app.tasks["shop.legacy"]
    return letter


def age(days):
    past = Now() - timedelta(days=days)
    Operation.objects.update(created_at=past, finished_at=past)
    DeadLetter.objects.update(created_at=past)


def test_a_removed_tasks_letter_is_discarded_at_once_and_keeps_its_key(letter):
    age(100)
    expiry = IdempotencyRecord.objects.get().expires_at
    arguments = "discard", "--task=shop.legacy", "--reason=It is gone"
    call_command("sekali", "dead-letters", *arguments, stdout=StringIO())
    assert counts(advance(ReplayRun.objects.get(), 2)) == (0, 0, 1, 0, 0)
    assert DeadLetter.objects.get().state == "discarded"
    assert Operation.objects.get().state == "cancelled"
    assert IdempotencyRecord.objects.get().expires_at >= expiry


@pytest.mark.usefixtures("letter", "locks")
def test_it_is_pruned_only_after_a_discard(settings):
    settings.SEKALI_OPERATION_RETENTION = settings.SEKALI_KEY_RETENTION = 0.001
    age(400)
    IdempotencyRecord.objects.all().delete()
    prune()
    assert DeadLetter.objects.get().state == "open"
    advance(start(action=RunAction.DISCARD), 2)
    age(400)
    prune()
    assert not Operation.objects.exists()


def test_another_deployments_letter_stays(letter):
    Operation.objects.update(deployment="billing")
    (obstacle,) = find_obstacles([DeadLetter.objects.get()], RunAction.DISCARD).values()
    assert "belongs to the deployment 'billing'" in obstacle
    advance(start(action=RunAction.DISCARD), 2)
    assert DeadLetter.objects.get().state == "open"


@pytest.mark.usefixtures("database")
def test_a_removed_operation_may_have_had_a_compensation():
    letter = dead_letter()
    del registry._kinds[letter.kind]
    (obstacle,) = find_obstacles([letter], RunAction.DISCARD).values()
    assert "Discard it in the version that has the task." in obstacle
