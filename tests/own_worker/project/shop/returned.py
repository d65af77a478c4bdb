"""Tasks that return while their Redis is down. Each notes its run, its hooks and its links."""

from celery import Task, chord, current_app, group, shared_task
from django.contrib.auth.models import Group

from locks import leased
from shop.notes import note, wait_at


class Hooked(Task):
    def on_success(self, value, *_):
        note("on_success", value)


def _work(name):
    note("run", name)
    wait_at("down")
    return name


@shared_task(base=Hooked, time_limit=100)
def plain(name):
    return _work(name)


@shared_task(base=Hooked, sekali={"atomic": True})
def atomic(name):
    Group.objects.create(name=name)
    return _work(name)


@shared_task(base=Hooked)
@leased("returned:{name}", ttl=120)
def with_lease(name):
    return _work(name)


@shared_task
def follow(value, name):
    note("follow", name, value)
    return value


@shared_task
def errback(request, error, traceback):
    note("errback", repr(error))


def send(*, with_atomic):
    """Make seven calls that wait for the outage. The id of each result is its name."""
    writing = atomic if with_atomic else plain

    def last(name):
        return follow.s(name).set(task_id=name).on_error(errback.s())

    def first(task, name):
        return task.s(name).set(task_id=name).on_error(errback.s())

    first(plain, "plain").delay()
    (first(writing, "atomic") | last("chain")).delay()
    chord([first(with_lease, "leased"), first(plain, "part")], last("body")).delay()
    parts = [follow.s("left"), follow.s("right")]
    first(plain, "to chord").apply_async(link=chord(parts, last("linked body")))
    parts = group(follow.s("one"), follow.s("two"))
    (first(writing, "fans out") | parts | last("joined")).delay()
    first(plain, "to two").apply_async(link=[last("first link"), last("second link")])


def results(names):
    return {name: current_app.backend.get_task_meta(name)["result"] for name in names}
