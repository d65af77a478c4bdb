"""The JSON and the headers with which the REST API describes a call."""

import math
from typing import Any, ClassVar

from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from operations.api.waiting import wait_if_preferred
from operations.formats import celery_kinds
from operations.formats.choices import OPEN, State
from operations.formats.stored_notes import ReportedState
from operations.formats.task_ids import task_id_of
from operations.http.addresses import operations_url
from operations.http.etags import etag
from operations.models import Operation
from operations.store.database import persistently
from sekali.type_markers import without_markers

#: Bounds of ``Retry-After`` for a client that polls, in seconds.
MIN_RETRY_AFTER, MAX_RETRY_AFTER = 1, 60


class ErrorRepresentation(serializers.Serializer[Any]):
    """Why an operation ended ``failed`` or ``dead``: a problem object."""

    type = serializers.CharField(help_text="Never changes, e.g. urn:sekali:problem:out_of_stock.")
    title = serializers.CharField()
    detail = serializers.CharField()
    category = serializers.CharField(
        help_text="refused: a business decision. Any other category waits for an operator."
    )
    code = serializers.CharField(required=False, help_text="The code of a refusal, for programs.")


class WaitingRepresentation(serializers.Serializer[Any]):
    """What a ``pending`` operation is waiting for."""

    type = serializers.CharField(help_text="sleep, signal, children or compensation.")
    name = serializers.CharField(help_text="The name of the step.")
    until = serializers.DateTimeField(
        allow_null=True, help_text="When the wait ends at the latest."
    )
    detail = serializers.JSONField(required=False, allow_null=True, help_text="What to do next.")
    total = serializers.IntegerField(required=False, help_text="The number of children.")
    dead = serializers.IntegerField(required=False, help_text="Children that need an operator.")


class ProgressRepresentation(serializers.Serializer[Any]):
    """What the handler last reported."""

    done = serializers.FloatField()
    total = serializers.FloatField(allow_null=True)
    message = serializers.CharField(allow_blank=True)


class OperationRepresentation(serializers.Serializer[Any]):
    """One operation. ``version`` grows with every change and makes the ETag."""

    NAMES: ClassVar = (
        "id",
        "kind",
        "state",
        "result",
        "error",
        "waiting",
        "progress",
        "cancel_requested",
        "attempts",
        "created_at",
        "started_at",
        "finished_at",
        "version",
    )

    id = serializers.UUIDField()
    task_id = serializers.CharField(required=False, help_text="Only for a Celery task: its id.")
    kind = serializers.CharField()
    state = serializers.ChoiceField(choices=State.choices)
    result = serializers.JSONField(allow_null=True, help_text="What the handler returned.")
    error = ErrorRepresentation(allow_null=True)
    waiting = WaitingRepresentation(allow_null=True)
    progress = ProgressRepresentation(allow_null=True)
    cancel_requested = serializers.BooleanField(help_text="It was asked to stop after it began.")
    attempts = serializers.IntegerField(help_text="Attempts since acceptance or the last replay.")
    created_at = serializers.DateTimeField()
    started_at = serializers.DateTimeField(
        allow_null=True, help_text="Start of the current or last attempt."
    )
    finished_at = serializers.DateTimeField(allow_null=True)
    version = serializers.IntegerField()


class OperationPage(serializers.Serializer[Any]):
    """A page of operations, with the addresses of the next and the previous page."""

    results = OperationRepresentation(many=True)
    next = serializers.URLField(allow_null=True)
    previous = serializers.URLField(allow_null=True)
    page_size = serializers.IntegerField()


def represent(row: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON fields of a call, from a row that ``operations.store`` returned."""
    return represent_all([row])[0]


def represent_all(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return :func:`represent` for each row.

    Celery task ids are looked up here instead of with each row, since few clients need them.
    """
    shown = [{name: row[name] for name in OperationRepresentation.NAMES} for row in rows]
    task_ids = _task_ids([row for row in rows if celery_kinds.is_task(row["kind"])])
    for one in shown:
        if one["id"] in task_ids:
            one["task_id"] = task_ids[one["id"]]
            one["result"] = without_markers(one["result"])
            one["progress"] = one["progress"] and ReportedState.removed_from(one["progress"])
    return shown


def _task_ids(calls: list[dict[str, Any]]) -> dict[Any, str]:
    """Return each call's Celery task id. Query the database only if a row lacks its id."""
    known = {row["id"]: row.get("task_id") for row in calls}
    if not all(known.values()):
        stored = Operation.objects.filter(pk__in=known).values_list("pk", "payload__celery__id")
        known |= persistently(lambda: dict(stored.all()))
    return {id: str(task_id or task_id_of(id)) for id, task_id in known.items()}


def location(row: dict[str, Any], request: Request) -> str:
    """Return the URL of a call's status, or ``""`` if the project has no such URL."""
    return f"{url}/{row['id']}" if (url := operations_url(request)) else ""


def accepted_response(request: Request, row: dict[str, Any], *, replayed: bool) -> Response:
    """Respond to a submission. With ``Prefer: wait``, first wait for the call to end."""
    row, headers = wait_if_preferred(request, row)
    headers |= {"ETag": etag(row["version"], row["state"]), **retry_after(row)}
    if url := location(row, request):
        headers["Location"] = url
    if replayed:
        headers["Idempotent-Replayed"] = "true"
    return Response(represent(row), status=202 if row["state"] in OPEN else 200, headers=headers)


def retry_after(row: dict[str, Any]) -> dict[str, str]:
    """Return the ``Retry-After`` header for a call, or ``{}`` if the call has ended."""
    if row["state"] not in OPEN:
        return {}
    if row["waiting"] and row["waiting"]["type"] != "sleep":
        return {"Retry-After": "2"}  # the call may continue long before its wait times out
    wait = min(max(math.ceil(row["wait"]), MIN_RETRY_AFTER), MAX_RETRY_AFTER)
    return {"Retry-After": str(wait)}
