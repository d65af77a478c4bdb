"""The tabs of our pages, and what the admin calls our models."""

from typing import Any, NamedTuple

from django.apps import apps
from django.db.models import Max

from operations.models import StoredResponse

_NAMES = {
    "operation": ("call", "calls"),
    "kindcontrol": ("task", "tasks"),
    "lettergroup": ("cause", "causes"),
    "replayrun": ("bulk action", "bulk actions"),
    "apitoken": ("API token", "API tokens"),
}
#: Each tab, with the models whose pages it holds.
_TABS = {
    "Overview": ["overview"],
    "Calls": ["operation"],
    "Requests": ["requests"],
    "Dead letters": ["lettergroup", "deadletter"],
    "Tasks": ["kindcontrol"],
    "Services": ["service"],
    "Schedules": ["schedule"],
    "Queues and workers": ["queue", "worker"],
    "Bulk actions": ["replayrun"],
    "Audit log": ["auditentry"],
}


class Link(NamedTuple):
    url: str
    label: str
    is_current: bool


def name_models() -> None:
    """Set the models' verbose names at run time.

    Setting them in ``Meta`` would need a migration and rename the permissions.
    """
    for model, names in _NAMES.items():
        options = apps.get_model("operations", model)._meta
        options.verbose_name, options.verbose_name_plural = names
    for model in ("idempotencyrecord", "ownerquota"):
        for field in apps.get_model("operations", model)._meta.fields:
            if name := {"kind": "task", "operation": "call"}.get(field.name):
                field.verbose_name = name


def links(path: str, available_apps: list[dict[str, Any]]) -> dict[str, list[Link]]:
    """Return the tabs that the user may open and the two lists of queues and workers."""
    path = path.replace("/storedschedule/", "/schedule/")
    allowed = {
        model["object_name"].lower(): Link(url, model["name"], path.startswith(url))
        for app in available_apps
        if app["app_label"] == "operations"
        for model in app["models"]
        if (url := model["admin_url"])
    }
    if "requests" in allowed and not (allowed["requests"].is_current or _has_requests()):
        del allowed["requests"]
    tabs = []
    for label, models in _TABS.items():
        if pages := [allowed[model] for model in models if model in allowed]:
            tabs.append(Link(pages[0].url, label, any(page.is_current for page in pages)))
    lists = [allowed[model] for model in ("queue", "worker") if model in allowed]
    siblings = lists if any(page.url == path for page in lists) else []
    return {"sections": tabs, "subsections": siblings}


def _has_requests() -> bool:
    """Return whether any request to an ``@idempotent`` view is stored, and so needs the tab."""
    return bool(StoredResponse.objects.aggregate(last=Max("expires_at"))["last"])
