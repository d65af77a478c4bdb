"""Every report and selection gives the same reason why a call waits."""

import html
import io
import json
import re
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta

import pytest
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.db.models import F
from django.db.models.functions import Now
from django.test import Client
from django.utils.html import strip_tags

from locks import Lease, leased
from locks.leases.backends.valkey.backend import ValkeyBackend
from operations import DependencyError, NotReady
from operations.admin import call_states
from operations.admin.overview import RUNBOOK
from operations.definitions import registry
from operations.dependencies import Dependency
from operations.models import KindControl, Operation
from operations.observability import metrics
from operations.operators.bulk_actions import run_preview
from operations.operators.bulk_actions.call_filter import CallFilter, Limits
from operations.operators.diagnostics.doctor import examine, fleet
from operations.operators.diagnostics.exporter import operation_metrics
from operations.operators.diagnostics.figures import queues, waiting
from operations.operators.diagnostics.notifications import rounds
from operations.running.attempts.release import call_prefix
from operations.store.controls import backlog
from operations.store.controls.operation_conditions import STATES
from operations.store.database import fetch_one
from operations.store.ending import wait_reasons
from operations.store.ending.wait_reasons import LABELS, REASONS
from operations.store.waiting import outbox, unknown_kinds
from tests.contract import feature
from tests.lab.data_migrations import convert
from tests.lab.jobs import HOUR, change, fresh, hold
from tests.lab.limited_service import service
from tests.locks.leases.holding import unavailable
from tests.operations.operators.erasure.erasing import ERIN, erase, tables_with

__all__ = ["service"]

pytestmark = pytest.mark.slow
CALLS, LEASES = "/admin/operations/operation/", "/admin/locks/leaserow/"
PENDING = ("queued", "retrying", "deferred", "scheduled", "waiting")
HELD = "A call waits while its `@leased` is held"


class Waits:
    """Has a method for each reason, which returns a call that waits for it."""

    def __init__(self, jobs, stack, monkeypatch, request):
        self.fixture = request.getfixturevalue
        self.jobs, self.stack, self.patch = jobs, stack, monkeypatch.setattr

    def _call(self, error=None, wrap=lambda function: function, **options):
        def job(sku: str):
            if error:
                raise error

        self.job = self.jobs.declare(**options)(wrap(job))
        return self.jobs.call(self.job, "pen")

    def _try(self, *args, **options):
        return self.jobs.attempt(self._call(*args, **options))

    def _try_another(self):
        return self.jobs.attempt(self.jobs.call(self.job, "pen"))

    def suspended(self):
        @self.jobs.declare(atomic=False)
        def job(claim):
            claim.sleep("nap", 3600)

        return self.jobs.attempt(self.jobs.call(job))

    def scheduled(self):
        return self._call(unique="{sku}", debounce=3600)

    def scheduled_and_due(self):
        return change(self.scheduled(), not_before=Now() - HOUR, due_at=Now() - HOUR)

    def held_value(self, **options):
        self.fixture("service").held(self.jobs, waiting=1, name="job", **options)
        return Operation.objects.get(state="pending")

    def held_value_in_order(self):
        return self.held_value(resource="r", order="fifo", on_dead="continue")

    def rate_key(self, **options):
        self._try(rate="1/h", rate_key="{sku}", **options)
        return self._try_another()

    def deployment(self):
        return change(self._call(), deployment="elsewhere")

    def expired(self):
        return change(self._call(), expires_at=Now() - HOUR)

    def blocked(self):
        self._try(
            KeyError(),
            resource="r",
            order="fifo",
            on_dead="block",
            for_operation={"max_retries": 0},
        )
        return self._try_another()

    def lease(self, **options):
        self.stack.enter_context(Lease("stock:pen", ttl=600))
        return postpone(self._try(wrap=leased("stock:{sku}", ttl=600), **options))

    def earlier_attempt(self):
        row = self._call(wrap=leased("stock:{sku}", ttl=600))
        self.stack.enter_context(Lease("stock:pen", ttl=600, owner=f"{call_prefix(row.pk)}old"))
        return postpone(self.jobs.attempt(row))

    def lease_server(self):
        self.patch(ValkeyBackend, "acquire", unavailable)
        return postpone(self._try(resource="r"))

    def service(self):
        return self._try(NotReady(3600, "Closed at night.", dependency="supplier"))

    def share(self):
        error = NotReady(3600, dependency="supplier")
        error.waits_for_share = True
        return self._try(error)

    def not_ready(self):
        return self._try(NotReady(3600, "Not <b>paid</b> {yet}."))

    def retry(self):
        retried = {"autoretry_for": (DependencyError,)}
        return postpone(self._try(DependencyError("mail"), for_task=retried))

    def unknown(self):
        row = self._call()
        KindControl.objects.create(kind=f"{row.kind}_gone", unknown_since=Now())
        return change(row, kind=f"{row.kind}_gone", sent_at=None)

    def paused(self):
        row = self._call()
        KindControl.objects.update_or_create(kind=row.kind, defaults={"paused": True})
        return row

    def dependency(self):
        row = self._call(dependencies=["supplier"])
        real = Dependency.breaker_state
        self.patch(Dependency, "breaker_state", lambda one: replace(real(one), state="open"))
        return row

    def limit(self, **options):
        self._try(rate="1/h", **options)
        return self._try_another()

    def resource(self):
        hold(self._call(resource="r"))
        return self._try_another()

    def batch(self):
        @self.jobs.declare(batch=10, batch_wait=3600)
        def job(skus: list[str]): ...

        return self.jobs.call(job, "pen")

    def read_only(self):
        self.patch(waiting, "is_session_read_only", lambda: True)
        return self._call()

    def no_worker(self):
        return self._call()

    def worker(self):
        self.patch(queues, "has_worker", lambda _: True)
        return self._call()

    def not_on_worker(self):
        row = self.worker()
        unknown_kinds.postpone(row.pk, row.kind)
        return change(row, deferred_why="Any other words.")


#: For each reason: the displayed state, the label in the backlog, and a part of the headline.
EXPECTED = {
    "suspended": ("waiting", None, "sleep nap until"),
    "rate_key": ("scheduled", None, "its key 'pen' has used up the rate 1/h"),
    "scheduled": ("scheduled", None, "debounced"),
    "scheduled_and_due": ("scheduled", None, "the dispatcher"),
    "held_value": ("scheduled", None, "breaker of crm for 'ann' is open"),
    "held_value_in_order": ("queued", "dependency", "breaker of crm for 'ann' is open"),
    "deployment": ("queued", "deployment", "another deployment, elsewhere"),
    "expired": ("queued", None, "Expired"),
    "blocked": ("queued", "blocked", "a dead call of contract.job"),
    "lease": ("deferred", "lease", "Waiting for the lease stock:pen"),
    "earlier_attempt": ("deferred", "lease", "stock:pen, held by an earlier attempt"),
    "lease_server": ("deferred", "lease", "the lease server"),
    "service": ("deferred", "dependency", "the service supplier"),
    "share": ("deferred", "limit", "its turn to call supplier"),
    "not_ready": ("deferred", "deferred", "Not <b>paid</b> {yet}."),
    "retry": ("retrying", "retry", "next attempt"),
    "unknown": ("queued", "unknown", "does not know its task"),
    "paused": ("queued", "paused", "its task is paused"),
    "dependency": ("queued", "dependency", "breaker of supplier is open"),
    "limit": ("queued", "limit", "the rate 1/h"),
    "resource": ("queued", "resource", "the resource r, behind contract.job"),
    "batch": ("queued", "batch", "to fill"),
    "not_on_worker": ("queued", None, "a worker that has its task"),
    "read_only": ("queued", None, "the database is read-only"),
    "no_worker": ("queued", None, "no worker serves"),
    "worker": ("queued", None, "a free worker"),
}
#: Further ways into a wait, each with its reason.
VARIANTS = {"scheduled_and_due": "scheduled", "held_value_in_order": "held_value"}


@pytest.fixture
def waits(jobs, monkeypatch, request):
    with ExitStack() as stack:
        yield Waits(jobs, stack, monkeypatch, request)


@pytest.fixture
def chief(database):
    client = Client()
    client.force_login(User.objects.create_superuser("chief"))
    return client


def viewer(*codenames):
    user, client = User.objects.create(username="+".join(codenames), is_staff=True), Client()
    user.user_permissions.set(Permission.objects.filter(codename__in=codenames))
    client.force_login(user)
    return client


def postpone(row):
    """Keep a short delay from ending during the test."""
    return change(row, not_before=Now() + HOUR, due_at=Now() + HOUR)


def try_again_after(jobs, row, minutes):
    earlier = row.deferred_for | {"since": row.deferred_for["since"] - minutes * 60}
    since = Now() - timedelta(minutes=minutes)
    change(row, deferred_for=earlier, deferred_since=since, not_before=Now(), due_at=Now())
    return jobs.attempt(row)


def command(*words):
    call_command(*words, stdout=(out := io.StringIO()), stderr=io.StringIO())
    return out.getvalue()


def headline(client, row):
    (found,) = re.findall('class="headline">(.*)</p>', client.get(f"{CALLS}{row.pk}/change/").text)
    return found


def states_of(row):
    """Return the states that the filters, SQL and Python give the call."""
    sql = f"SELECT {wait_reasons.STATE} AS state FROM operations_operation WHERE id = %(id)s"
    (found,) = (name for name in PENDING if Operation.objects.filter(STATES[name], pk=row.pk))
    return {found, fetch_one(sql, {"id": row.pk})["state"], wait_reasons.state_of(fresh(row))}


def stalled():
    return dict(examine(["stalled calls"]))["stalled calls"]


def cases():
    for kind in ("operation", "task"):
        for code in REASONS | EXPECTED:
            if kind == "operation" or code not in ("batch", "suspended"):  # tasks have neither
                yield pytest.param(kind, code, marks=[pytest.mark.quick] * (code == "lease"))


@pytest.mark.in_ci("task-*", "operation-lease")
@feature("`NotReady`")
@pytest.mark.parametrize(("jobs", "code"), list(cases()), indirect=["jobs"])
def test_all_reports_agree(jobs, waits, chief, code):
    row, (state, label, words) = getattr(waits, code)(), EXPECTED[code]
    code = VARIANTS.get(code, code)
    assert states_of(row) == {state}
    assert code in [reason.code for reason in waiting.reasons(row)]
    assert words in html.unescape(strip_tags(headline(chief, row)))
    assert (RUNBOOK / f"{REASONS[code].runbook or 'README'}.md").exists()
    (listed,) = chief.get(f"{CALLS}?state={state}").context["cl"].result_list
    assert (listed.pk, f"state-{state}" in listed.shown_status) == (row.pk, True)

    for chosen in {"queued", "pending", state}:
        preview = run_preview.preview("cancel", CallFilter((row.kind,), chosen), Limits())
        assert preview.count == (chosen in (state, "pending"))

    held = {label: 1} if label else {}
    assert backlog.held(backlog.count()) == held
    # Doctor asks for a worker only if one would start the call.
    earlier = {name: F(name) - HOUR / 10 for name in ("not_before", "due_at", "sent_at")}
    change(row, **earlier)
    assert bool(list(fleet.check_unserved_queues())) == (state == "queued" and not label)
    assert not stalled()
    if registry.find(row.kind):
        samples = [one for one in operation_metrics.backlog() if one.metric is metrics.HELD]
        assert {one.labels[1]: one.value for one in samples} == held
        (line,) = (
            one for one in command("sekali", "tasks", "list").splitlines() if "contract.job" in one
        )
        named = ["dependency"] if code == "held_value" else list(held)
        assert [name for name in LABELS if f"1 {LABELS[name]}" in line] == named
        assert ("rate_key" in line) == (code == "rate_key")


@feature(HELD)
def test_show_says_when_the_wait_for_a_lease_began(waits):
    row = waits.lease()
    change(row, deferred_for=row.deferred_for | {"since": 1_000_000_000})
    assert "Deferred since 2001-09" in command("sekali", "calls", "show", str(row.pk))


@feature(HELD)
@pytest.mark.parametrize("code", ["lease", "retry"])
def test_run_now_is_not_advised_for_a_deferred_call(waits, code):
    shown = command("sekali", "calls", "show", str(getattr(waits, code)().pk))
    assert ("run-now" in shown) == (code == "retry")


@pytest.mark.parametrize("code", ["held_value", "service"])
def test_no_age_is_given_if_it_covers_none_of_the_waiting_calls(waits, code):
    getattr(waits, code)()
    (line,) = (
        one for one in command("sekali", "tasks", "list").splitlines() if "contract.job" in one
    )
    assert "oldest" not in line


@feature("Circuit breakers and `dependencies`")
def test_doctor_lists_the_calls_that_a_breaker_has_kept_from_starting(jobs, waits, monkeypatch):
    retried = {"autoretry_for": (DependencyError,)}
    postpone(waits._try(DependencyError("supplier"), dependencies=["supplier"], for_task=retried))
    jobs.call(waits.job, "ink")
    real = Dependency.breaker_state
    monkeypatch.setattr(Dependency, "breaker_state", lambda one: replace(real(one), state="open"))
    (finding,) = dict(examine(["operations"]))["operations"]
    assert Operation.objects.filter(STATES[finding.calls.state]).count() == 2


@feature("`rate` and `rate_key`")
@pytest.mark.parametrize(("code", "options"), [("limit", {}), ("rate_key", {"order": "fifo"})])
def test_a_rate_ranks_above_a_busy_resource_everywhere(jobs, waits, chief, code, options):
    row = getattr(waits, code)(resource="r", **options)
    hold(jobs.call(waits.job, "ink"))
    assert states_of(row) == {"queued"}
    assert backlog.held(backlog.count()) == {"limit": 1}
    assert "the rate 1/h" in headline(chief, row)


def test_other_lists_count_only_the_first_deferred_calls(waits, chief, monkeypatch):
    def count(query):
        text = " ".join(strip_tags(chief.get(f"{CALLS}?state={query}").text).split())
        return re.search(r"Deferred ?([0-9]+\+?)", text)[1]

    monkeypatch.setattr(call_states, "DEFERRED_COUNTED", 1)
    waits.not_ready()
    assert count("done") == "1"
    waits._try_another()
    assert (count("done"), count("deferred")) == ("1+", "2")


@pytest.mark.parametrize(
    ("written", "state", "label"),
    [
        ({"deferred_for": None}, "queued", "retry"),
        ({"deferrals": F("deferrals") + 1}, "queued", "retry"),
        ({"epoch": F("epoch") + 1, "attempts": 1}, "retrying", "retry"),
    ],
    ids=["deferred", "deferred again", "retried"],
)
def test_a_row_that_the_previous_release_wrote_reads_as_before(waits, written, state, label):
    assert states_of(change(waits.not_ready(), **written)) == {state}
    assert backlog.held(backlog.count()) == {label: 1}


def test_a_call_is_deferred_until_it_is_due_even_after_a_change_of_limits(waits, chief):
    row = waits.not_ready()
    outbox.requeue(row.kind, 10)
    assert states_of(row) == {"deferred"}
    counts = chief.get("/admin/operations/overview/").context["counts"]
    assert [one["state"] for one in counts if one["number"] != "0"] == ["deferred"]
    assert states_of(change(row, not_before=Now() - HOUR)) == {"queued"}


@feature(HELD)
@pytest.mark.parametrize("options", [{}, {"resource": "stock:{sku}"}])
def test_a_call_outwaits_the_holder_and_is_reported_after_an_hour(jobs, waits, options):
    row = try_again_after(jobs, waits.lease(**options), minutes=50)
    assert not stalled()
    row = try_again_after(jobs, row, minutes=11)
    (finding,) = stalled()
    assert "1 call of contract.job is waiting for a lease" in finding.problem
    assert finding.page == ("operation", str(row.pk))
    row = try_again_after(jobs, row, minutes=120)
    assert row.state == "pending"


@feature("Circuit breakers and `dependencies`")
def test_a_call_that_a_full_share_holds_is_reported_after_an_hour(jobs, waits):
    row = try_again_after(jobs, waits.share(), minutes=50)
    assert not stalled()
    try_again_after(jobs, row, minutes=11)
    (finding,) = stalled()
    assert "1 call of contract.job is waiting for a service whose share is full" in finding.problem
    assert (finding.advice, finding.page) == (False, ("operation", str(row.pk)))


@feature(HELD)
def test_a_stalled_call_is_told_once_without_its_key(jobs, waits, settings, mailoutbox):
    settings.SEKALI_NOTIFY = ["ops@example.com"]
    row = waits.lease()
    for minutes, mails in ((50, 0), (11, 1), (5, 1)):
        row = try_again_after(jobs, row, minutes)
        rounds.notify_now({"stalled calls": stalled()})
        assert len(mailoutbox) == mails
    (mail,) = mailoutbox
    assert "contract.job is waiting for a lease" in mail.subject
    assert str(row.pk) in mail.body
    assert "stock:" not in mail.subject + mail.body
    command("sekali", "tasks", "pause", "contract.job", "--reason=Deploy")
    assert not stalled()


@feature(HELD)
def test_the_pauses_grow_although_the_wait_is_not_limited(jobs, waits):
    row = waits.lease()
    earlier = row.deferred_for | {"since": row.deferred_for["since"] - 600}
    row = change(row, deferred_for=earlier, not_before=Now(), due_at=Now())
    assert jobs.attempt(row).not_before >= row.not_before + timedelta(seconds=15)


@feature(HELD)
def test_an_outage_of_the_lease_server_counts_towards_the_limit(jobs, waits):
    assert try_again_after(jobs, waits.lease_server(), minutes=120).state == "dead"


@feature(HELD)
@pytest.mark.parametrize("personal", [[], ["sku"]])
def test_pages_name_the_holder_and_link_only_for_those_who_may_follow(jobs, waits, chief, personal):
    @jobs.declare()
    def recount(): ...

    holder = hold(jobs.call(recount))
    with Lease("stock:pen", ttl=600, owner=f"{call_prefix(holder.pk)}1"):
        row = postpone(waits._try(wrap=leased("stock:{sku}", ttl=600), personal=personal))
        link, key = f'<a href="{CALLS}{holder.pk}/change/">', row.deferred_for["subject"]
        assert key == ("stock:[hidden]" if personal else "stock:pen")
        words = f"Waiting for the lease {key}, held by contract.recount"
        assert headline(chief, row) == f"{link}{words}</a>"
        assert f"{link}contract.recount" in chief.get(LEASES).text
        assert "<a>contract.recount</a>" in viewer("view_leaserow").get(LEASES).text
        assert f"contract.recount {holder.pk}" in command("leases")
    assert LEASES in headline(chief, row)
    assert "href" not in headline(viewer("view_operation"), row)


def test_a_lease_key_is_hidden_text(waits, settings):
    settings.SEKALI_HIDE_TEXT = True
    assert "lease stock:[hidden]<" in headline(viewer("view_operation"), waits.lease())


@pytest.mark.in_ci("task-*")
@pytest.mark.parametrize("code", ["lease", "earlier_attempt", "not_ready", "rate_key"])
def test_no_page_shows_the_hidden_text_of_a_wait(waits, chief, settings, code):
    settings.SEKALI_HIDE_TEXT = True
    row, client = getattr(waits, code)(), viewer("view_operation", "view_leaserow")
    private = re.compile(r"\b(pen|paid)\b")
    assert private.search(headline(chief, row))
    for page in map(client.get, (f"{CALLS}{row.pk}/change/", CALLS, LEASES)):
        assert (page.status_code, private.search(page.text)) == (200, None)


@pytest.fixture
def erins_call(jobs):
    """A call that was refused a lease whose key has an address. The lease is free again."""

    @jobs.declare()
    @leased("mail:{to}", ttl=600)
    def job(to: str): ...

    with Lease(f"mail:{ERIN}", ttl=600):
        row = jobs.attempt(jobs.call(job, ERIN))
    assert ERIN in row.deferred_for["subject"]
    return row


@pytest.mark.parametrize("whom", ["erin", f"--text={ERIN}"])
def test_the_key_of_a_lease_is_erased_with_the_call(erins_call, whom):
    owner = User.objects.create(username="erin")
    change(erins_call, owner=owner, payload={}, validated="", deferred_why="")
    assert "in open calls" in erase("--text", ERIN)
    change(erins_call, state="cancelled", due_at=None, finished_at=Now())
    erase(whom)
    assert not tables_with()


def test_the_structure_of_a_wait_is_nobodys_text(waits):
    waits.earlier_attempt()
    for word in ("subject", "backend", "valkey", "earlier_attempt"):
        assert "contract.job" not in erase("--text", word, "--dry-run")


@feature(HELD)
def test_a_success_drops_the_key_of_the_lease(jobs, erins_call):
    row = try_again_after(jobs, erins_call, minutes=1)
    assert (row.state, row.deferred_for) == ("done", None)
    assert bool(tables_with()) != jobs.is_task  # an operation keeps its arguments


@feature("A call waits for the lease of its own lost attempt")
@pytest.mark.parametrize("backend", ["valkey", "postgres"])
@pytest.mark.parametrize("personal", [[], ["sku"]])
def test_no_work_is_repeated_while_an_earlier_attempt_holds_the_lease(jobs, backend, personal):
    runs = []

    @jobs.declare(atomic=False, personal=personal)
    def job(sku: str):
        runs.append(sku)
        with Lease(f"stock:{sku}", ttl=600, backend=backend):
            pass

    row = jobs.call(job, "pen")
    with Lease("stock:pen", ttl=600, owner=f"{call_prefix(row.pk)}old", backend=backend):
        row = change(jobs.attempt(row), deferred_why="Any other words.")
        row = try_again_after(jobs, row, minutes=120)
        assert (row.state, row.deferrals, len(runs)) == ("pending", 2, 1)
        if backend == "valkey" and not personal:  # as release 0.14 leaves the row
            why = "An earlier attempt at this call still holds the lease on stock:pen."
            change(row, deferred_for=None, deferred_why=why, not_before=Now(), due_at=Now())
            convert("0094_codes_for_sentences")
            row = jobs.attempt(row)
            assert (row.deferrals, len(runs)) == (3, 1)
        assert json.loads(command("leases", "--json", "--backend", backend))[0]["call"]
    row = try_again_after(jobs, row, minutes=1)
    assert (row.state, row.deferred_for) == ("done", None)


@feature(HELD)
def test_a_page_reads_its_lease_without_a_scan(jobs, waits, chief, locks):
    @jobs.declare()
    def recount(): ...

    owner = f"{call_prefix(hold(jobs.call(recount)).pk)}1"
    with Lease("stock:pen", ttl=600, owner=owner), locks.client() as client:
        row = postpone(waits._try(wrap=leased("stock:{sku}", ttl=600), resource="shelf"))
        client.config_resetstat()
        assert "held by contract.recount" in headline(chief, row)
        assert "cmdstat_scan" not in client.info("commandstats")
        chief.get(LEASES)
        assert "cmdstat_scan" in client.info("commandstats")
