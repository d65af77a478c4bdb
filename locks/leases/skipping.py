"""Decides whether a function under ``@leased(if_held="skip")`` may be left out."""

from celery import current_task

from locks.leases import jobs, marks
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)


def skip(key: str, wrapper: object, job: jobs.Job | None, reason: str) -> bool:
    """Log that the function is skipped and return True, or return False if it must not be.

    After False, the caller raises ``LeaseHeld``. Steps and work that has begun are never skipped,
    since the work would stay half done. A stored call that has begun is deferred instead, by an
    exception from ``job``.

    :param job: the current attempt, if ``wrapper`` decorates that attempt's own function
    :param reason: says who holds the lease
    """
    if wrapper in marks.of(jobs.step_function.get()):
        return False
    is_continued = _continues_celery_call(wrapper)
    if job is not None:
        job.skip_or_wait(key, has_begun=is_continued or wrapper in job.begun)
    elif is_continued:  # a Celery call that Sekali hasn't stored can't be deferred
        return False
    log.info("leased_work_skipped", extra={"resource": key, "reason": reason})
    return True


def _continues_celery_call(wrapper: object) -> bool:
    """Return whether ``wrapper`` decorates the running task, in a retry or after ``replace()``."""
    task = current_task
    if not task or wrapper not in marks.of(task.run):
        return False
    return bool(task.request.retries or task.request.replaced_task_nesting)
