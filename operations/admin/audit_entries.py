"""The audit log: who decided what, and why."""

import re

from django.contrib import admin
from django.utils.html import format_html

from operations.admin.audit_text import sentence
from operations.admin.pages import link
from operations.admin.read_only import ReadOnlyAdmin, SearchForm
from operations.models import AuditEntry


@admin.register(AuditEntry)
class AuditEntryAdmin(ReadOnlyAdmin):
    list_display = ("at", "decision", "reason")
    fields = ("decision", "reason", "at", "author", "action", "subject", "before", "after")
    list_filter = ("action",)
    filter_form = SearchForm
    search_fields = ("subject", "author_name", "reason")
    ordering = ("-pk",)

    def decision(self, entry: AuditEntry) -> str:
        text = sentence(entry)
        if call := re.fullmatch("operation:([0-9a-f-]{36})", entry.subject):
            text = link("operation", call[1], text)
        return format_html('<div class="message">{}</div>', text)
