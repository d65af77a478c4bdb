"""Deletes old rows of Django's own tables, whenever Sekali prunes its tables."""

from datetime import timedelta
from typing import Any

from django.contrib.admin.models import LogEntry
from django.contrib.sessions.models import Session
from django.db.models import QuerySet
from django.utils import timezone

from sekali.conf import conf

#: Rows per statement, so that none runs into the statement timeout.
BATCH = 1000


def prune() -> None:
    """Delete expired sessions, and the admin's history when it is as old as the audit log's."""
    now = timezone.now()
    _delete(Session.objects.filter(expire_date__lt=now))
    oldest = now - timedelta(seconds=conf.SEKALI_AUDIT_RETENTION)
    _delete(LogEntry.objects.filter(action_time__lt=oldest))


def _delete(rows: QuerySet[Any]) -> None:
    deleted = BATCH
    while deleted == BATCH:
        deleted, _ = rows.filter(pk__in=rows.order_by().values("pk")[:BATCH]).delete()
