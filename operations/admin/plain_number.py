"""The fields for numbers, such as a rate or a limit."""

from typing import Any

from django import forms
from rest_framework import serializers
from rest_framework.exceptions import ValidationError

from operations.kinds.value_reader import refuse_ambiguous


class _AsTyped(forms.Field):
    """A text input. In a number input a browser may drop a comma, so that 0,5 becomes 5."""

    widget = forms.TextInput

    def clean(self, value: Any) -> Any:
        refuse_ambiguous(value)
        return super().clean(value)


class Number(_AsTyped, forms.FloatField):
    pass


class WholeNumber(_AsTyped, forms.IntegerField):
    pass


class PlainNumber(_AsTyped, forms.CharField):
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
