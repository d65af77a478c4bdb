"""Deprecated: the overview needs no URL. This view remains for URLconfs that import it."""

from dataclasses import asdict

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, JsonResponse

from operations.bulk_actions import unfinished_runs
from operations.dead_letters import groups
from operations.diagnostics.doctor import examine
from operations.diagnostics.figures.kind_status import list_kinds


def live_numbers(request: HttpRequest) -> JsonResponse:
    may_view = request.user.has_perm("operations.view_operation")
    if not (may_view and admin.site.has_permission(request)):
        raise PermissionDenied
    runs = unfinished_runs.count_runs().items()
    return JsonResponse(
        {
            "kinds": [{**asdict(kind), "attempts": {}, "history": []} for kind in list_kinds()],
            "groups": [
                {"cause": one.error_type or one.category, "kinds": one.kinds, "count": one.open}
                for one in groups.largest(5)
            ],
            "breakers": [
                one.problem
                for _, found in examine(["dependencies"])
                for one in found
                if not one.advice
            ],
            "runs": [{"action": a, "state": s, "count": count} for (a, s), count in runs if count],
        }
    )
