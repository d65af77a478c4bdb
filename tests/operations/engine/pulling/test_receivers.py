"""The project's receivers of Celery's signals belong to the attempt that they follow."""

import pytest
from django.contrib.auth.models import Group

from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import start
from tests.operations.engine.pulling.pulled_jobs import PROJECT, count_tasks, ended, job

__all__ = ["job"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@pytest.mark.in_ci("task_postrun")
@pytest.mark.parametrize("signal", ["task_postrun", "task_success"])
def test_the_next_operation_is_claimed_after_them_and_gets_a_clean_session(stack, job, signal):
    for _ in range(5):
        job.enqueue()
    start(stack, "--no-dispatcher", "--concurrency=1", LOOK_AFTER=signal, **PROJECT)
    assert {(row.state, row.attempts) for row in ended()} == {("done", 1)}
    notes = Group.objects.filter(name__startswith="after ")
    wait_until(lambda: notes.count() == 5)
    assert {note.name.partition(": ")[2] for note in notes} == {"0 running"}
    assert count_tasks() == 1, "they were pulled in one turn"
