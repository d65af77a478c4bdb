"""The field for a rate or a limit."""

from typing import Any

from django import forms
from rest_framework import serializers
from rest_framework.exceptions import ValidationError


class PlainNumber(forms.CharField):
    """A number by the same rules as in the API and on the command line. Empty: None."""

    def __init__(self, field: serializers.Field[Any, Any, Any, Any], **options: Any) -> None:
        super().__init__(required=False, **options)
        self._field = field

    def clean(self, value: Any) -> Any:
        """
        :raises forms.ValidationError: the text is not a plain number
        """
        text = super().clean(value)
        if not text:
            return None
        try:
            return self._field.run_validation(text)
        except ValidationError:
            raise forms.ValidationError(
                "Enter a plain number, such as 0.5, or leave this empty."
            ) from None
