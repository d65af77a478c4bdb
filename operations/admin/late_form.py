"""A form that may be sent long after its page was loaded."""

from collections.abc import Sequence
from typing import Any, ClassVar

from django import forms
from django.utils.text import Truncator

from operations.observability.visible_text import visible


class LateForm(forms.BaseForm):
    """Changes only what the person has changed, compared with what the page showed.

    Hidden fields of the page hold what it showed. If somebody else has changed the same value
    since, the form is not valid, and says so.
    """

    #: The fields whose values are stored already. ``initial`` has what is stored now.
    compared: ClassVar[Sequence[str]]

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        for name in self.compared:
            if name in self.fields:  # who may not change anything has none
                self.fields[name].show_hidden_initial = True

    def clean(self) -> dict[str, Any]:
        values: dict[str, Any] = super().clean() or self.cleaned_data
        for name in self.compared:
            if name not in values:
                continue
            stored, shown = self[name].initial, self._shown(name)
            if values[name] == shown:
                values[name] = stored
            elif stored not in (shown, values[name]):
                self._tell_of_change(name, stored)
        return values

    def _shown(self, name: str) -> Any:
        """What the page showed, or what is stored if nobody knows."""
        hidden = self.add_initial_prefix(name)
        try:
            if hidden in self.data:
                return self.fields[name].clean(self.data[hidden])
        except forms.ValidationError:
            pass  # an assignee, for example, who has left since
        return self[name].initial

    def _tell_of_change(self, name: str, stored: Any) -> None:
        """The person sees the new value now, and may send the form again to replace it."""
        data: Any = self.data.copy()  # type: ignore[attr-defined]  # a request's data is frozen
        data[self.add_initial_prefix(name)] = self.fields[name].prepare_value(stored)
        self.data = data
        now = "empty" if stored in (None, "") else visible(Truncator(stored).chars(100))
        self.add_error(
            name,
            f"Someone has changed this since you opened the page. It is {now} now. "
            "Save again to replace that.",
        )
