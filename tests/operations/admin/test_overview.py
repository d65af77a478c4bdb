"""The overview, workers and the runbook, and how our pages behave in a stock admin."""

import re
from datetime import timedelta
from html import unescape
from urllib.parse import urljoin

import pytest
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.db.models.functions import Now

from locks import Lease
from operations.definitions import registry
from operations.http import tokens
from operations.models import ApiToken, Operation
from operations.operators.diagnostics.doctor.kinds import examine_kinds
from tests.lab.accepting import accept, backlog
from tests.lab.nodes import add_worker_for
from tests.operations.operators.dead_letters.dead import KIND, dead_letter, succeed
from tests.operations.operators.dead_letters.pages import read
from tests.operations.store.steps import claim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks", "broker")]
ADMIN = "/admin/operations/"


def symptoms(name=KIND):
    return next(kind.symptoms for kind in examine_kinds() if kind.status.kind == name)


@pytest.mark.in_ci("hour")
@pytest.mark.parametrize("period", ["hour", "day", "week"])
def test_counts_agree_with_their_lists_and_the_charts(chief, period):
    backlog(4)
    later = Now() + timedelta(days=1)
    Operation.objects.update(asleep=True, not_before=later, due_at=later)
    backlog(3)
    for _ in range(2):
        succeed(accept(publish=False))
    dead_letter()
    response = chief.get(f"{ADMIN}overview/?period={period}")
    pattern = r'state-(\w+)" href="\.\./([^"]+)">.*?<strong>(\d+)'
    tiles = [tile for tile in re.findall(pattern, response.text, re.DOTALL) if tile[2] != "0"]
    assert {state: int(n) for state, _, n in tiles} == {
        "queued": 3,
        "scheduled": 4,
        "done": 2,
        "dead": 1,
    }
    for _, url, count in tiles:
        assert chief.get(ADMIN + unescape(url)).context["cl"].result_count == int(count)
    assert [chart["total"] for chart in response.context["charts"][:2]] == ["2", "1"]
    assert response.context["kinds"][0].status.pending == 3
    url = re.search(r'"Backlog"><a href="\.\./([^"]+)', response.text)[1]
    assert chief.get(ADMIN + unescape(url)).context["cl"].result_count == 3


@pytest.mark.quick
def test_problems_come_first_and_link_to_the_runbook(chief):
    dead_letter()
    page = read(chief, f"{ADMIN}overview/")
    assert page.index("has left 1 dead letter") < page.index("Throughput")
    assert f'&amp;kind={KIND}">Show the calls' in page
    urls = set(re.findall(r'href="([^"]+)">Runbook', page))
    assert f"{ADMIN}overview/runbook/dead-letters.md" in urls
    for url in urls:
        assert "<h2>Verify</h2>" in read(chief, url)
    assert chief.get(f"{ADMIN}overview/runbook/missing.md").status_code == 404


@pytest.mark.quick
def test_a_kind_is_healthy_only_when_it_is(supplier_fails):
    assert symptoms() == ["no worker"]
    add_worker_for(registry.queues())
    assert symptoms() == symptoms("scripted.sync") == []
    dead_letter()
    supplier_fails()
    assert symptoms() == ["failing", "dead letters"]
    assert symptoms("scripted.sync") == ["dependency down"]


def test_the_pages_work_without_redis(chief, locks):
    locks.kill()
    assert "No worker reads the queues of operations" in read(chief, f"{ADMIN}overview/")
    assert "No worker is running" in read(chief, f"{ADMIN}worker/")


@pytest.mark.quick
def test_workers_show_their_queues_and_current_work(chief):
    ids = {name: accept(publish=False) for name in ("alive@host", "gone@host")}
    for name, id in ids.items():
        claim(id)
        Operation.objects.filter(pk=id).update(claimed_by=f"{name}/7")
    Operation.objects.filter(pk=ids["gone@host"]).update(due_at=Now() - timedelta(minutes=1))
    add_worker_for(["mail", "reports"], "alive@host")
    alive, gone = read(chief, f"{ADMIN}worker/").split("gone@host")
    assert all(text in alive for text in ("mail, reports", str(ids["alive@host"])))
    assert all(text in gone for text in ("no heartbeat", str(ids["gone@host"])))


def test_a_worker_shows_its_pool(chief, monkeypatch):
    monkeypatch.setattr("operations.store.controls.workers.TASKS_SHOWN", 1)
    add_worker_for(["mail"], "forks@host", capacity=4)
    add_worker_for(["mail"], "waits@host", pool="threads", capacity=100)
    for name in ["waits@host"] * 2:
        claim(id := accept(publish=False))
        Operation.objects.filter(pk=id).update(claimed_by=f"{name}/7")
    forks, threads = read(chief, f"{ADMIN}worker/").split("waits@host")
    assert all(text in forks for text in ("4 processes", "0 of 4"))
    expected = ("100 threads", "2 of 100", "and 1 more")
    assert all(text in threads for text in expected)
    assert "no heartbeat" not in threads


def test_a_stock_admin_gains_our_pages_and_nothing_else(staff, settings):
    settings.MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    viewer, stranger = staff("view_operation"), staff()
    index = viewer.get("/admin/")
    assert "Content-Security-Policy" not in index
    assert "pages.css" not in index.text
    for url in (f"{ADMIN}overview/", f"{ADMIN}worker/", f"{ADMIN}operation/"):
        assert url in index.text
        assert "Content-Security-Policy" not in viewer.get(url)  # it would stop a theme's scripts
        assert viewer.get(f"{url}?q=%00").status_code == 400
        assert stranger.get(url).status_code == 403


def test_planner_settings_do_not_outlive_a_list(chief):
    with transaction.atomic(), connection.cursor() as cursor:
        read(chief, f"{ADMIN}operation/")
        cursor.execute("SHOW enable_seqscan")
        assert cursor.fetchone() == ("on",)


def test_our_rows_do_not_prevent_deleting_a_user(chief):
    user = User.objects.create(username="leaving")
    accept(publish=False, user=user.pk)
    tokens.issue(user, "phone", timedelta(days=1))
    token = f"{ADMIN}apitoken/{ApiToken.objects.get().pk}/delete/"
    assert chief.post(token, {"post": "yes"}).status_code == 403
    assert chief.post(f"/admin/auth/user/{user.pk}/delete/", {"post": "yes"}).status_code == 302
    assert Operation.objects.get().owner is None


def test_an_old_lease_needs_attention_unless_finding_it_would_take_long(
    chief, settings, monkeypatch
):
    overview = f"{ADMIN}overview/"
    with Lease("account-1", ttl=600):
        assert "account-1" not in chief.get(overview).text
        settings.SEKALI_LOCKS_OLD_AFTER = 0
        (link,) = re.findall(r'href="([^"]+)">[^<]*has held account-1', chief.get(overview).text)
        assert "account-1" in chief.get(urljoin(overview, link)).text
        monkeypatch.setattr("operations.operators.diagnostics.doctor.work.SCANNED_KEYS", 0)
        assert "account-1" not in chief.get(overview).text
