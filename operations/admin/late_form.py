"""A form that doesn't overwrite what somebody else has changed since its page was loaded."""

from collections.abc import Sequence
from typing import Any, ClassVar

from django import forms
from django.utils.text import Truncator

from operations.observability.visible_text import visible


class LateForm(forms.BaseForm):
    """Applies only the values that the user has changed on the page.

    Hidden fields hold the values that the page showed. If somebody else has since given an edited
    field another value, the form is invalid and shows that value.
    """

    #: The fields to check for concurrent changes. ``initial`` must have their stored values.
    compared: ClassVar[Sequence[str]]
    #: The compared fields that make one value, so that editing one counts as editing all.
    inseparable: ClassVar[Sequence[str]] = ()

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        for name in self.compared:
            if name in self.fields:  # the form of a read-only user lacks the field
                self.fields[name].show_hidden_initial = True
                # After "Back", a browser would put an old value beside a new hidden one.
                self.fields[name].widget.attrs["autocomplete"] = "off"

    def clean(self) -> dict[str, Any]:
        values: dict[str, Any] = super().clean() or self.cleaned_data
        shown = {name: self._shown(name) for name in self.compared if name in values}
        edited = {name for name in shown if values[name] != shown[name]}
        if not edited.isdisjoint(self.inseparable):
            edited.update(self.inseparable)
        for name, old in shown.items():
            stored = self[name].initial
            if name not in edited:
                values[name] = stored
            elif stored not in (old, values[name]):
                self._tell_of_change(name, stored)
        return values

    def _shown(self, name: str) -> Any:
        """Return the value that the page showed, or the stored value if that is unknown."""
        hidden = self.add_initial_prefix(name)
        try:
            if hidden in self.data:
                return self.fields[name].clean(self.data[hidden])
        except forms.ValidationError:
            pass  # the shown value is no longer valid, such as an assignee who has left
        return self[name].initial

    def _tell_of_change(self, name: str, stored: Any) -> None:
        """Add an error with the stored value, and let the next submission overwrite that value."""
        data: Any = self.data.copy()  # type: ignore[attr-defined]  # a request's data is frozen
        data[self.add_initial_prefix(name)] = self.fields[name].prepare_value(stored)
        self.data = data
        now = "empty" if stored in (None, "") else visible(Truncator(stored).chars(100))
        self.add_error(
            name,
            f"Someone has changed this since you opened the page. It is {now} now. "
            "Save again to replace that.",
        )
