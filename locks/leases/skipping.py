"""Decides whether a function under ``@leased(if_held="skip")`` may be left out."""

from celery import current_task

from locks.leases import jobs, marks
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)


def skip(key: str, wrapper: object, job: jobs.Job | None) -> bool:
    """Note a skip, or return False if the caller must raise ``LeaseHeld``.

    Work that has begun is never skipped, since it would stay half done.

    :param job: the job whose own function ``wrapper`` is. It raises an error if it must wait
    """
    if wrapper in marks.of(jobs.step_function.get()):
        return False
    task = current_task
    is_retry = bool(task and task.request.retries and wrapper in marks.of(task.run))
    if job is not None:
        job.skip_or_wait(key, has_begun=is_retry or wrapper in job.begun)
    elif is_retry:  # a call that is not stored cannot wait
        return False
    log.info("leased_work_skipped", extra={"resource": key})
    return True
