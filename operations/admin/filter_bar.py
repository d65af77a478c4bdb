"""The filters above a list, for ``operations/filter_bar.html``."""

from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from django import forms

from operations.operators.dead_letters import groups
from operations.store.controls import kind_names

#: A form with more visible fields than this shows only the main ones, and folds the others away.
MOST_UNFOLDED = 4
_MAIN = ("q", "kind", "state")
#: The query parameters of pagination. They are dropped when a filter changes.
_POSITION = ("p", "before")
_LABELS = {"kind": "Task", "group": "Cause"}
_HINTS = {
    "where": "As name=value",
    **dict.fromkeys(("since", "until"), "As YYYY-MM-DD HH:MM"),
}


@dataclass
class FilterBar:
    form: forms.Form

    @property
    def shown(self) -> list[tuple[forms.BoundField, str, str]]:
        """Return each field that is not folded away, with its label and its hint."""
        return [_labelled(each) for each in self.form.visible_fields() if not self._folds(each)]

    @property
    def folded(self) -> list[tuple[forms.BoundField, str, str]]:
        return [_labelled(each) for each in self.form.visible_fields() if self._folds(each)]

    @property
    def hidden(self) -> list[forms.BoundField]:
        return [each for each in self._active() if each.is_hidden and not each.errors]

    @property
    def chips(self) -> list[dict[str, Any]]:
        """Return each active filter except the state, with the query string that removes it.

        Return an empty list if no field of the form is folded away.
        """
        return [
            {"label": _label(field), "text": self._text(field), "without": self._without(field)}
            for field in self._active()
            if field.name != "state" and self.folded
        ]

    def _folds(self, field: forms.BoundField) -> bool:
        return field.name not in _MAIN and len(self.form.visible_fields()) > MOST_UNFOLDED

    def _active(self) -> list[forms.BoundField]:
        return [field for field in self.form if field.value() and field.name not in _POSITION]

    def _text(self, field: forms.BoundField) -> Any:
        value = field.value()
        if field.name == "group":
            return groups.described(value)
        if field.name == "kind":
            return kind_names.label(value)
        return dict(getattr(field.field, "choices", ())).get(value, value)

    def _without(self, field: forms.BoundField) -> str:
        dropped, given = (field.name, *_POSITION), self.form.data.items()
        return urlencode({name: value for name, value in given if value and name not in dropped})


def _label(field: forms.BoundField) -> str:
    return _LABELS.get(field.name, str(field.label))


def _labelled(field: forms.BoundField) -> tuple[forms.BoundField, str, str]:
    return field, _label(field), _HINTS.get(field.name, "")
