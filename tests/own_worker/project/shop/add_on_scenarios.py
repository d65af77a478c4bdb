"""Each function uses one add-on as its own manual says."""

import sentry_sdk
import structlog
from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import crontab
from django.core import mail
from mysite import app

from shop import tasks
from shop.clicks import count_clicks
from shop.notes import wait_for_note


def email():
    messages = [mail.EmailMessage("Hello", "text", to=[f"{name}@shop.test"]) for name in "abc"]
    messages[0].attach("invoice.pdf", b"x" * 200_000, "application/pdf")
    mail.get_connection().send_messages(messages)
    for message in messages:
        wait_for_note("mail", message.to[0], [len(file[1]) for file in message.attachments])


def batches():
    for page in "abc":
        count_clicks.delay(page=page)
    wait_for_note("clicks", ["a", "b", "c"])


def logging():
    with structlog.contextvars.bound_contextvars(request_id="request-1"):
        (tasks.flaky.s(1) | tasks.add.s()).delay().get()


def sentry():
    """Return the id of the caller's trace."""
    with sentry_sdk.traces.start_span(name="checkout") as span:
        tasks.broken.delay().get(propagate=False)
    entry = ScheduleEntry("nightly", tasks.echo.name, args=[1], schedule=crontab(0, 3), app=app)
    Scheduler(app, lazy=True).apply_entry(entry)
    sentry_sdk.flush()
    return span.trace_id
