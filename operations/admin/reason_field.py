"""The form field in which an operator gives the reason for an action."""

from typing import Any

from django import forms


class ReasonField(forms.CharField):
    """A short text for the audit log."""

    def __init__(self, **options: Any) -> None:
        options.setdefault("help_text", "Recorded in the audit log.")
        widget = forms.Textarea(attrs={"rows": 2})
        super().__init__(max_length=1_000, widget=widget, **options)


class ReasonForm(forms.Form):
    reason = ReasonField()
