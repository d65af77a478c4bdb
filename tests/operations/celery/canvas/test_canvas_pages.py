"""What an operator sees of a canvas, and does with it."""

import html
import io
import re

import pytest
from celery import chain, chord, group
from django.contrib.auth.models import Permission, User
from django.core.management import CommandError, call_command

from operations import testing
from operations.celery.canvas import outline
from operations.models import AuditEntry, DeadLetter, Operation
from tests.lab.durable import declare
from tests.lab.durable.canvas_app import tasks

__all__ = ["tasks"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("locks")]
LIST = "/admin/operations/operation/"
REPLAY = "/admin/operations/deadletter/decide/?action=replay"


def first(**conditions):
    return Operation.objects.filter(**conditions).earliest("seq")


@pytest.fixture
def page(admin_client):
    def page(url=None):
        response = admin_client.get(url or f"{LIST}{first().pk}/change/")
        assert response.status_code == 200
        return response.text.replace("&#x27;", "'")

    return page


def boxes(text):
    return re.findall(r"<title>(shop\.\w+: .*?)(?:, [\d.]+ \w?s)?</title>", text)


def link(text, label):
    return html.unescape(re.search(f'href="([^"]+)">{label}', text)[1])


def test_a_broken_chain_shows_its_rest_and_what_a_replay_does(tasks, page):
    tasks.broken = {"b"}
    (chain(tasks.parts("ab")) | tasks.body.s()).delay()
    tasks.work()
    text, dead = page(), f"{LIST}{first(state='dead').pk}/change/"
    assert boxes(text) == ["shop.part: done", "shop.part: dead", "shop.body: not sent"]
    assert f'Children: <a href="{dead}"' in text
    assert f'Parent: <a href="{LIST}{first().pk}/change/"' in page(dead)
    assert "its canvas goes on with shop.body" in page(link(text, "Replay all dead parts"))


def test_a_large_group_is_one_bar_with_its_failed_parts(tasks, page):
    tasks.broken = {"2", "5"}
    chord(tasks.parts(range(8)), tasks.body.s()).delay()
    tasks.part.delay(2)
    tasks.work()
    text = page()
    assert boxes(text) == ["shop.part: 2 dead, 6 done", "shop.body: not sent"]
    assert text.split("Failed parts")[1].count(">shop.part</a> <span") == 2
    assert "waits for the replay of 2 dead calls" in text
    assert "shop.body runs if this replay succeeds." in page(link(text, "Replay all dead parts"))
    one = DeadLetter.objects.earliest("pk").pk
    assert "waits for the replay of 1 other dead call" in page(f"{REPLAY}&id={one}")


@pytest.mark.parametrize("place", [0, 1])
def test_a_chord_with_a_part_that_is_not_durable_says_so(tasks, page, place):
    tasks.broken, header = {"a"}, tasks.parts("a")
    header.insert(place, declare(tasks.app, lambda: 1, sekali=False).s())
    chord(header, tasks.body.s()).delay()
    tasks.work()
    for text in (page(), page(REPLAY)):
        assert "cannot run, even after a replay: a part is not durable" in text


def test_a_chord_with_a_discarded_link_says_so(tasks, page):
    tasks.broken = {"a"}
    chord([chain(tasks.parts("ab")), tasks.part.si("c")], tasks.body.s()).delay()
    tasks.work()
    assert "waits for the replay of 1 dead call" in page()
    tasks.discard()
    assert "cannot run: 1 call before it was discarded" in page()


def test_a_pickled_chain_is_not_taken_for_a_missing_part(tasks, page):
    tasks.app.conf.accept_content, tasks.part.serializer = ["json", "pickle"], "pickle"
    tasks.broken = {"a"}
    chord([chain(tasks.parts("ab")), tasks.part.si("c")], tasks.body.s()).delay()
    tasks.work()
    assert "shop.body also needs parts that have no stored call yet" in page()


def test_the_bodies_of_many_chords_share_a_box(tasks, page):
    group([chord(tasks.parts("ab"), tasks.body.s()) for _ in range(9)]).delay()
    assert boxes(page()) == [
        "shop.part: 18 queued",
        "shop.body: not sent",
        "shop.body: 8 not sent",
    ]


def test_boxes_name_the_states_as_the_list_does(tasks, page):
    later = [part.set(countdown=600) for part in tasks.parts("ab")]
    group([*tasks.parts("cdef"), *later]).delay()
    assert boxes(page()) == ["shop.part: 4 queued, 2 scheduled"]


@pytest.mark.parametrize("begin", [chain, group])
def test_the_id_that_the_caller_holds_finds_an_unfinished_canvas(tasks, page, begin):
    tasks.broken = {"a"}
    id = (begin(tasks.parts("ab")) | tasks.body.s()).delay().id
    address, output = f"{LIST}{first().pk}/change/", io.StringIO()
    assert address in page(f"{LIST}?q={id}")
    tasks.work()
    assert address in page(f"{LIST}?q={id}")
    assert address not in page(f"{LIST}?q={id[:-1]}")
    assert "shop.body: not sent" in boxes(page(f"{LIST}{id}/change/"))
    call_command("sekali", "calls", "show", id, stdout=output)
    assert "shop.body" in output.getvalue()
    with pytest.raises(CommandError, match="Name one call"):
        call_command("sekali", "calls", "cancel", id, "--reason=test")


def test_task_root_and_group_ids_find_the_calls(tasks, admin_client):
    def fan_out():
        return group(tasks.parts("ab")).delay().id

    root = declare(tasks.app, fan_out).delay()
    tasks.part.delay("unrelated")
    tasks.work()
    ids = root.id, root.result, first(canvas__isnull=False).payload["celery"]["id"]
    found = [len(admin_client.get(LIST, {"q": id}).context["cl"].result_list) for id in ids]
    assert found == [3, 2, 1]


def test_the_command_prints_a_tree(tasks):
    tasks.broken = {"b"}
    header = [chain(tasks.parts("bc")), chord(tasks.parts("de"), tasks.part.s())]
    (tasks.part.si("a") | chord(header, tasks.body.s())).delay()
    tasks.work()
    call_command("sekali", "calls", "show", first().canvas["id"], stdout=(out := io.StringIO()))
    assert re.findall(r"^ +[+>] \S+ [a-z ]+", out.getvalue(), re.MULTILINE) == [
        "  > shop.part: done",
        "    + shop.part: dead",
        "    > shop.part: not sent",
        "    + shop.part: done",
        "    + shop.part: done",
        "    > shop.part: done",
        "  > shop.body: not sent",
    ]


@pytest.mark.parametrize("cancels", [True, False])
def test_cancelling_also_stops_what_a_running_task_sends(tasks, page, admin_client, cancels):
    def running():
        url = link(page(), "Cancel what remains")
        shown_at = admin_client.get(url).context["form"]["shown_at"].value()
        admin_client.post(url, {"reason": "wrong month" * cancels, "shown_at": shown_at})

    slow = declare(tasks.app, running).si()
    group(slow | tasks.part.si("next") | tasks.part.si("last"), tasks.part.si("waiting")).delay()
    tasks.part.delay("unrelated")
    tasks.work()
    assert set(tasks.runs) == {"unrelated"} | (set() if cancels else {"next", "last", "waiting"})
    assert AuditEntry.objects.filter(reason="wrong month").count() == 2 * cancels


def test_a_viewer_cannot_cancel(tasks, page, client):
    chain(tasks.parts("ab")).delay()
    viewer = User.objects.create(username="viewer", is_staff=True)
    viewer.user_permissions.add(Permission.objects.get(codename="view_operation"))
    client.force_login(viewer)
    form = {"reason": "why not", "shown_at": "2026-01-01"}
    assert client.post(link(page(), "Cancel what remains"), form).status_code == 403
    assert first().state == "pending"


def test_a_long_canvas_is_cut(tasks, page, monkeypatch):
    monkeypatch.setattr(outline, "MOST_BOXES", 3)
    chain(tasks.parts(range(5))).delay()
    for _ in range(2):  # its links are not sent, and then they are
        assert (len(boxes(text := page())), "Only the beginning" in text) == (3, True)
        testing.drain()


@pytest.mark.parametrize("rest", ["text", [1, {"subtask_type": "chord"}], [{"task": "<b>"}]])
def test_a_damaged_chain_still_has_a_page(tasks, page, rest):
    chain(tasks.parts("ab")).delay()
    payload = first().payload
    payload["celery"]["chain"] = rest
    Operation.objects.update(payload=payload)
    assert "<b>" not in page()


@pytest.mark.parametrize("cancels", [True, False])
@pytest.mark.parametrize("shape", ["chain", "link", "group", "chord"])
def test_cancelling_a_running_link_stops_what_follows_it(tasks, shape, cancels):
    def running():
        tasks.part.apply_async(["its own"], key="made-by-its-code")
        if cancels:
            call_command("sekali", "calls", "cancel", str(first(state="running").pk), "--reason=r")

    slow, after = declare(tasks.app, running).si(), tasks.part.si("next")
    match shape:
        case "chain":
            (slow | after | tasks.part.si("next")).delay()
        case "link":
            slow.apply_async(link=after)
        case "group":
            (slow | group(after, after.clone()) | after.clone()).delay()
        case "chord":  # another part is the last to end
            chord([slow, tasks.part.si("its own")], after).delay()
    tasks.work()
    assert set(tasks.runs) == {"its own"} | (set() if cancels else {"next"})
