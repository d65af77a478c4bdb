"""Decides whether a function under ``@leased(if_held="skip")`` may be left out."""

from celery import current_task

from locks.leases import jobs, marks
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)


def skip(key: str, wrapper: object, job: jobs.Job | None, reason: str) -> bool:
    """Note a skip, or return False if the caller must raise ``LeaseHeld``.

    Work that has begun is never skipped, since it would stay half done.

    :param job: the job whose own function ``wrapper`` is. It raises an error if it must wait
    :param reason: says who holds the lease
    """
    if wrapper in marks.of(jobs.step_function.get()):
        return False
    is_continued = _continues_celery_call(wrapper)
    if job is not None:
        job.skip_or_wait(key, has_begun=is_continued or wrapper in job.begun)
    elif is_continued:  # a call that is not stored cannot wait
        return False
    log.info("leased_work_skipped", extra={"resource": key, "reason": reason})
    return True


def _continues_celery_call(wrapper: object) -> bool:
    """Whether it is the running task's function, and that follows ``retry()`` or ``replace()``."""
    task = current_task
    if not task or wrapper not in marks.of(task.run):
        return False
    return bool(task.request.retries or task.request.replaced_task_nesting)
