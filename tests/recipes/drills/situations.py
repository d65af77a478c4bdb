"""The races and refusals that single recipes must get through. Each returns what was seen."""

import json
import logging
import smtplib
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from io import StringIO
from unittest import mock

import httpx
from catalog import files
from catalog.models import Article, Import
from catalog.tasks import start_import
from crm import client
from crm.models import Contact, Token
from django.conf import settings
from django.contrib.auth.models import User
from django.core import mail as django_mail
from django.db import OperationalError, connection, connections, transaction
from django.test import Client, override_settings
from django.utils import timezone
from drills import moments
from drills.faults import begin, calls, drain, empty_redis, outcome, replay
from drills.outside import world
from drills.stories import column, courier_posts, endpoint, request
from drills.waiting import PATIENCE, wait_until
from hooks.models import Endpoint
from hooks.tasks import send_event
from invoices.models import Invoice
from mail.models import Mail
from mail.tasks import queue_mail
from newsletter.models import Issue, Subscriber
from newsletter.tasks import renew_mail, send_issue
from parcels.models import Event, Parcel
from posts.models import Post
from posts.tasks import change_post, publish_now
from rates.tasks import poll_rates
from seats.models import Concert, Ticket
from stock.models import Product
from stock.tasks import refresh_stock
from usage.models import Usage

from operations import Handle, testing
from operations.celery.dispatcher import retention
from operations.models import Attempt, DeadLetter, Operation


def in_thread(action):
    """Return the action's result, or the name of its error."""
    try:
        return action()
    except Exception as error:  # noqa: BLE001
        return type(error).__name__
    finally:
        connections.close_all()


def _somebody_waits_for_us():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT FROM pg_locks WHERE NOT granted"
            " AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        )
        return cursor.rowcount


@contextmanager
def meanwhile(moment, action):
    """At the first such moment, another thread runs ``action`` until it ends or needs our lock."""
    futures, first = [], threading.Lock()

    def interrupt(app, kind):
        if kind == moment and first.acquire(blocking=False):
            futures.append(pool.submit(in_thread, action))
            wait_until(lambda: futures[0].done() or _somebody_waits_for_us())

    with moments.listening(interrupt), ThreadPoolExecutor() as pool:
        yield lambda: futures[0].result()  # noqa: PLW0108  (the future comes later)


def failing(moment, error):
    def fail(app, kind):
        if kind == moment:
            raise error("from the drill")

    return moments.listening(fail)


def rejection(recipe, path):
    begin(recipe)()
    world.rejected_paths.add(path)
    drain(crash="writes")
    return outcome(recipe)


def replay_after_outage(*, keys_expire):
    begin("refunds")()
    with failing("request", httpx.ReadTimeout):
        drain()
    before = outcome("refunds")["result"][1]
    if keys_expire:
        world.answers.clear()
    replay()
    return [before, len(world.effects["/refunds"])]


def usage_during_a_retry():
    start = begin("usage")
    start()
    with failing("request", ZeroDivisionError):
        drain()
    Usage.objects.create(tenant="acme", units=5)
    replay()
    start()
    drain()
    return outcome("usage")["result"]


def invoice_replayed_months_later():
    with mock.patch.object(timezone, "localdate") as today:
        today.return_value = timezone.now().date().replace(2030, 2, 1)
        begin("invoices")()
        with failing("write", ZeroDivisionError):
            drain()
        today.return_value += timedelta(days=40)
        replay()
    return column(Invoice, "month")


def mail_after_reply(code, to="a@mail.test"):
    begin()
    world.smtp_replies.append(code)
    queue_mail("first", to, "Hello", "Hello.")
    queue_mail("second", "b@mail.test", "Hello", "Hello.")
    drain()
    return [sorted(mail[0] for mail in world.inbox), len(calls("failed"))]


def unconfirmed_mail(times, replies=()):
    """Return the number of copies and of dead letters. ``replies`` come before the text."""
    begin("mail")()
    world.unconfirmed_mails, world.smtp_replies = times, list(replies)
    drain()
    return [len(world.inbox), len(calls("dead"))]


def mail_whose_task_fails_after_sending():
    """Return the number of copies, and whether the mail counts as sent."""
    begin("mail")()
    with mock.patch("mail.tasks.timezone") as clock:
        clock.now.side_effect = [OperationalError("from the drill"), timezone.now()]
        drain()
    return [len(world.inbox), Mail.objects.get().sent_at is not None]


def time_of_a_mail():
    """Return the time after a failed attempt, and whether the later one is that of the success."""
    begin("mail")()
    world.smtp_replies.append(451)
    drain(once=True)
    unsent, before = Mail.objects.get().sent_at, timezone.now()
    drain()
    return [unsent, before <= Mail.objects.get().sent_at <= timezone.now()]


def mail_options(**options):
    return override_settings(
        MAILERS={"default": {"OPTIONS": settings.MAILERS["default"]["OPTIONS"] | options}}
    )


def mail_server_that_does_not_greet():
    """Return whether the first attempt has handed the mail over, and the number of copies."""
    begin("mail")()
    world.smtp_greets = False
    with mail_options(timeout=0.1):
        drain(once=True)
    was_handed_over, world.smtp_greets = Mail.objects.get().was_handed_over, True
    drain()
    return [was_handed_over, len(world.inbox)]


def mail_timeouts(timeout):
    """Return the timeouts for the server's first and last reply."""
    timeouts, read_reply = [], smtplib.SMTP.getreply

    def note(client):
        timeouts.append(client.sock.gettimeout())
        return read_reply(client)

    begin("mail")()
    with mail_options(timeout=timeout), mock.patch.object(smtplib.SMTP, "getreply", note):
        drain()
    return [timeouts[0], timeouts[-1]]


def mail_without_smtp():
    begin("mail")()
    backend = {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}
    with override_settings(MAILERS={"default": backend}):
        drain()
    return [message.body for message in django_mail.outbox]


def search_for_a_sent_mail(name):
    """Return whether the admin lists the call of the mail ``welcome-7``."""
    begin("mail")()
    drain()
    support = Client()
    support.force_login(User.objects.get_or_create(is_staff=True, is_superuser=True)[0])
    page = support.get("/admin/operations/operation/", {"q": name}, follow=True)
    assert page.status_code == 200
    return str(Operation.objects.get().pk) in page.text


def corrected_newsletter():
    """Both mails wait, and one's call is cancelled. The editor then starts the issue twice."""
    begin("newsletter")()
    drain(once=True)
    assert Handle(Mail.objects.earliest("pk").call_id).cancel()
    Issue.objects.update(body="Corrected.")
    for _ in range(2):
        send_issue.apply([Issue.objects.get().pk], throw=True)  # before any mail, as in a pause
    drain()
    return [sorted(world.inbox), Operation.objects.filter(kind__endswith=".send").count()]


def mail_renewed_after(ending):
    """Return the mail's text, and the number of new calls."""
    begin("mail")()
    call = Handle(Mail.objects.get().call_id)
    if ending == "refusal":
        world.smtp_replies.append(554)
        drain()
    elif ending == "unconfirmed and cancelled":
        world.unconfirmed_mails = 1
        drain(once=True)
        call.cancel()
        drain()
        assert calls("cancelled")
    elif ending == "deletion":
        Operation.objects.all().delete()
    elif ending == "no id":
        drain(once=True)
        Mail.objects.update(call_id="", was_handed_over=False)
    with transaction.atomic():
        renew_mail("welcome-7", "a@mail.test", "Welcome", "Corrected.")
    return [Mail.objects.get().body, len(calls("pending"))]


def long_newsletter():
    start = begin("newsletter")
    Subscriber.objects.bulk_create(Subscriber(email=f"{n}@newsletter.test") for n in range(49))
    start()
    drain()
    return [len(world.inbox), len(set(world.inbox))]


def post_moved_as_it_becomes_due():
    begin("posts")()
    post = Post.objects.get(text="due")
    with meanwhile("read", lambda: change_post(post.pk, due=post.due + timedelta(days=3))) as moved:
        drain()
    return {"moved": moved(), "published": len(world.effects["/posts"])}


def button_clicked_as_the_post_becomes_due():
    begin("posts")()
    post = Post.objects.get(text="due")
    with meanwhile("read", lambda: publish_now(post.pk)):
        drain()
    return [Operation.objects.filter(kind__endswith=".publish").count(), world.effects["/posts"]]


def two_buyers_of_the_last_seat():
    begin()
    url = f"/concerts/{Concert.objects.create(capacity=1).pk}/tickets/"
    with meanwhile("read", request("other", url)) as second:
        first = request("seats", url)()
    return [first.status_code, second().status_code, column(Ticket, "number")]


def _import_file(*last_rows, pens=500):
    rows = [{"sku": "pen", "name": "Pen"}] * pens
    start_import(files.save_rows(rows + [{"sku": "ink", "name": name} for name in last_rows]))


def file_import(name):
    """Return the progress after the first page, and the result."""
    begin("catalog")
    _import_file(name)
    with mock.patch("catalog.tasks.read_page", files.read_page):
        drain(once=True)
        progress = Import.objects.values_list("rows_done", "rows_total").get()
        drain(crash="writes")
    return [progress, outcome("catalog")["result"]]


def import_with_the_row(row):
    """The row is the second of the second page."""
    pen, ink = {"sku": "pen", "name": "Pen"}, {"sku": "ink", "name": "Ink"}
    pages = [([pen], "b", 5), ([pen, row, ink], "c", 5), ([ink], None, 5)]
    with mock.patch("catalog.tasks.read_page", side_effect=pages):
        begin("catalog")()
        drain()
    job = Import.objects.values("rows_done", "cursor", "error").get()
    return job | {"names": column(Article, "name"), "dead": len(calls("dead"))}


def correction_overtakes_an_import():
    begin("catalog")
    _import_file("Old ink")
    _import_file("New ink", pens=0)
    with mock.patch("catalog.tasks.read_page", files.read_page):
        testing.drain()
    return column(Article, "name")


def stock_fetched_under_a_lost_lease():
    """Return the stock after the attempt that has lost its lease, and at the end."""

    def overtake():
        empty_redis()
        world.data["/stock"] = {"quantity": 7}
        refresh_stock("pen")

    begin("stock")()
    world.data["/stock"] = {"quantity": 100}
    with meanwhile("request", overtake):
        drain(once=True)
    before_the_retry = column(Product, "available")
    drain()
    return before_the_retry + column(Product, "available")


def overlapping_polls():
    """Return the rate that a second poll has saved, and the rate at the end."""

    def poll_again():
        world.data["/rates"] = {"EUR": "2"}
        poll_rates()
        return outcome("rates")["result"]

    begin("rates")()
    with meanwhile("request", poll_again) as second:
        drain()
    return [second(), outcome("rates")["result"]]


def dead_letters_after_an_outage(hours):
    """Two polls and a refund have failed, that many hours ago."""
    begin("rates", "refunds")()
    poll_rates.delay()
    with failing("request", ZeroDivisionError):
        drain()
    DeadLetter.objects.update(created_at=timezone.now() - timedelta(hours=hours))
    retention.enforce()
    return sorted(kind.rpartition(".")[2] for kind in calls("dead"))


def event(body, signature=None):
    begin("parcels")
    return [courier_posts(body, signature), Event.objects.count(), len(calls("pending"))]


def event_before_its_parcel():
    begin()
    courier_posts(json.dumps({"id": "e1", "parcel": "P-8"}))
    drain(once=True)
    Parcel.objects.create(number="P-8", email="a@parcels.test")
    drain()
    return column(Parcel, "status")


def parcel_is_delivered_twice():
    begin("parcels")
    for number, status in enumerate(["delivered", "delivered", "returned", "delivered"]):
        world.data["/parcels"] = {"status": status}
        courier_posts(json.dumps({"id": f"e{number}", "parcel": "P-7"}))
        drain()
    return outcome("parcels")["queued"]


def send_hooks(*names):
    begin()
    endpoints = {name: endpoint(name) for name in set(names)}
    send_event({}, [endpoints[name] for name in names])


def reached_endpoints():
    return [hook["name"] for hook in world.hooks]


def first_deliveries(*names):
    send_hooks(*names)
    log, root = StringIO(), logging.getLogger()
    with mock.patch.object(root, "handlers", [logging.StreamHandler(log)]):
        root.setLevel(logging.INFO)
        drain(once=True)
        root.setLevel(logging.WARNING)
    return {
        "reached": reached_endpoints(),
        "states": column(Operation, "state"),
        "cookies": [hook["Cookie"] for hook in world.hooks if "Cookie" in hook],
        "url_is_logged": "hush" in log.getvalue(),
        "url_is_in_error": "hush" in str([*Operation.objects.values(), *Attempt.objects.values()]),
    }


def backlog_of_an_inactive_endpoint():
    send_hooks("200")
    Endpoint.objects.update(is_active=False)
    drain()
    return [reached_endpoints(), calls("pending", "dead")]


def _strict_token():
    begin("crm")
    world.accepts_previous_token = False
    return Token.objects.get().pk


def eight_threads_get_401():
    """Each is in a transaction, and has seen the rejected token before any refreshes it."""
    pk, together, thread = _strict_token(), threading.Barrier(8), threading.local()

    def gather(app, kind):
        thread.moments = [*getattr(thread, "moments", []), kind]
        if thread.moments == ["read", "request", "read"]:
            together.wait(PATIENCE)

    @transaction.atomic
    def view():
        Contact.objects.create(token_id=pk)
        connection.check_constraints()  # takes the foreign key's lock on the token
        return client.get(pk, "/contacts")

    with moments.listening(gather), ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(in_thread, [view] * 8))
    return {"served": answers.count([{"email": "lead@crm.test"}]), "rotations": world.rotations}


def token_refreshed_before_a_rollback():
    pk = _strict_token()
    Token.objects.update(expires=timezone.now())
    with suppress(ZeroDivisionError), transaction.atomic():
        client.get(pk, "/contacts")
        raise ZeroDivisionError
    return column(Token, "refresh")


def caller_has_locked_the_token():
    pk = _strict_token()

    @transaction.atomic
    def view():
        Token.objects.update(expires=timezone.now())
        return client.get(pk, "/contacts")

    return in_thread(view)


def new_token_is_lost():
    begin("crm")()
    world.accepts_previous_token = False
    with failing("write", httpx.ReadTimeout):
        drain()
    return [column(Token, "refresh"), len(calls("dead"))]
