"""The overview, the runbook and the list of workers. None of them has a table of its own."""

import re
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.utils import quote
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import URLPattern, path
from markdown_it import MarkdownIt

from locks import LeaseUnavailable
from locks.admin.read_only import ReadOnlyAdmin
from operations.admin.charts import PERIODS, charts
from operations.admin.pages import capped, refuse, relative, show
from operations.admin.read_only import bounded_count, bounded_queries
from operations.admin.search import STATES, matching
from operations.choices import State
from operations.diagnostics.doctor import examine
from operations.diagnostics.doctor.finding import RUNBOOK
from operations.diagnostics.doctor.kinds import examine_kinds
from operations.models import Operation, Overview, Worker
from operations.observability import running_workers

#: Operations that the overview counts in each state.
COUNTED = 100_000
#: Running operations that the list of workers counts, and the oldest that it shows for each worker.
RUNNING_READ, WORK_SHOWN = 10_000, 20
#: The checks that are quick enough for a page, each with the list that shows the details.
_CHECKS = {
    "workers": "worker",
    "dispatcher": "worker",
    "dependencies": "kindcontrol",
    "dead letters": "lettergroup",
    "replay runs": "replayrun",
    "time limits": "worker",
}


class PageAdmin(ReadOnlyAdmin):
    """One page in the admin's index, for those who may view operations."""

    parameters: tuple[str, ...] = ()

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return obj is None and request.user.has_perm("operations.view_operation")

    def changelist_view(self, request: HttpRequest, _extra_context: Any = None) -> HttpResponse:
        if not self.has_view_permission(request):
            raise PermissionDenied
        if unknown := request.GET.keys() - self.parameters:
            return refuse(request, f"{min(unknown)}: Unknown filter.")
        return self.page(request)

    def page(self, request: HttpRequest) -> HttpResponse:
        raise NotImplementedError


@admin.register(Overview)
class OverviewAdmin(PageAdmin):
    parameters = ("period",)

    def get_page_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(self.runbook)
        return [path("runbook/<slug:name>.md", view, name="operations_runbook")]

    def page(self, request: HttpRequest) -> HttpResponse:
        period = request.GET.get("period", "hour")
        if period not in PERIODS:
            return refuse(request, "period: Choose hour, day or week.")
        kinds = examine_kinds()
        findings = [(one, _CHECKS[name]) for name, found in examine(_CHECKS) for one in found]
        findings += [
            (one, f"kindcontrol/{quote(kind.status.kind)}/change")
            for kind in kinds
            for one in kind.findings()
        ]
        with bounded_queries():
            counts = [_count(one, period) for one in STATES if one not in ("pending", "backlog")]
        return show(
            request,
            self.admin_site,
            "overview",
            "Overview",
            findings=findings,
            counts=counts,
            period=period,
            periods=PERIODS,
            charts=charts(period),
            kinds=kinds,
        )

    def runbook(self, request: HttpRequest, name: str) -> HttpResponse:
        pages = {file.stem: file for file in RUNBOOK.glob("*.md")}
        if name not in pages:
            raise Http404
        title, _, text = pages[name].read_text(encoding="utf-8").partition("\n")
        # The rest of the manual is not installed.
        text = re.sub(r"\[([^]]+)\]\(\.\./[^)]+\)", r"\1", text)
        html = MarkdownIt("js-default").render(text)
        return show(request, self.admin_site, "runbook", title.lstrip("# "), html=html)


def _count(state: str, period: str) -> dict[str, str]:
    if state not in (State.DONE, State.FAILED, State.CANCELLED):
        period = ""  # what is unfinished counts however old it is
    # Sleeping operations are scattered over the table, so each costs a page read.
    limit = COUNTED // 10 if state in ("scheduled", "waiting") else COUNTED
    count = bounded_count(matching(Operation.objects.all(), state=state, period=period), limit)
    return {"state": state, "period": period, "number": capped(count, limit)}


@admin.register(Worker)
class WorkerAdmin(PageAdmin):
    def page(self, request: HttpRequest) -> HttpResponse:
        try:
            workers = _announced_workers()
        except LeaseUnavailable as error:
            workers = {}
            messages.error(request, f"Cannot read the heartbeats: {error}")
        whole = {part: name for name, row in workers.items() for part in row["parts"]}
        running = Operation.objects.filter(STATES["running"]).order_by("started_at")
        for work in running.values("pk", "kind", "claimed_by", "started_at")[:RUNNING_READ]:
            # A worker without a heartbeat is listed too, as long as it holds a claim.
            name = work["claimed_by"].partition("/")[0]
            row = workers.setdefault(whole.get(name, name), {})
            row["busy"] = row.get("busy", 0) + 1
            if row["busy"] <= WORK_SHOWN:
                row.setdefault("work", []).append({**work, "since": relative(work["started_at"])})
            else:
                row["more"] = row["busy"] - WORK_SHOWN
        return show(request, self.admin_site, "workers", "Workers", workers=sorted(workers.items()))


def _announced_workers() -> dict[str, dict[str, Any]]:
    """By name. The processes of a worker on threads are one entry, as old as the most silent."""
    found = running_workers.workers()
    capacities = running_workers.capacities(worker.name for worker in found)
    rows: dict[str, dict[str, Any]] = {}
    for name, queues, seen in sorted(found, key=lambda worker: worker.last_seen):
        capacity = capacities.get(name)
        row = rows.setdefault(
            (capacity and capacity.part_of) or name,
            {"seen": relative(seen), "queues": sorted(queues), "parts": [], "slots": 0},
        )
        row["parts"] = sorted([*row["parts"], name])
        row["slots"] += capacity.slots if capacity else 0
        row["capacity"] = capacity
    return rows
