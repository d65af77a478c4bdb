"""Sekali's pages in the Django admin. They show what ``operators`` reads, and call what it does.

Start with ``overview``, the first page, or with ``operations``, the list and the page of calls.
``pages`` and ``read_only`` have the base classes, and ``navigation`` the menu. The HTML is in
``operations/templates/admin``, the only folder that some projects leave to Django's own engine.
"""

from operations.admin.navigation import name_models
from sekali.admin_site import registering

name_models()

with registering("operations"):
    from operations.admin.api_tokens import ApiTokenAdmin
    from operations.admin.audit_entries import AuditEntryAdmin
    from operations.admin.dead_letters import DeadLetterAdmin, LetterGroupAdmin, ReplayRunAdmin
    from operations.admin.kind_controls import KindControlAdmin
    from operations.admin.operations import IdempotencyRecordAdmin, OperationAdmin
    from operations.admin.overview import OverviewAdmin, QueueAdmin, WorkerAdmin
    from operations.admin.owner_quotas import OwnerQuotaAdmin
    from operations.admin.requests import RequestAdmin
    from operations.admin.schedules import ScheduleAdmin
    from operations.admin.services import ServiceAdmin
    from operations.admin.stored_schedules import StoredScheduleAdmin

__all__ = [
    "ApiTokenAdmin",
    "AuditEntryAdmin",
    "DeadLetterAdmin",
    "IdempotencyRecordAdmin",
    "KindControlAdmin",
    "LetterGroupAdmin",
    "OperationAdmin",
    "OverviewAdmin",
    "QueueAdmin",
    "WorkerAdmin",
    "ScheduleAdmin",
    "ServiceAdmin",
    "StoredScheduleAdmin",
    "OwnerQuotaAdmin",
    "ReplayRunAdmin",
    "RequestAdmin",
]
