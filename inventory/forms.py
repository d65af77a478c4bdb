"""The form with which a browser sends a review."""

from typing import Any

from django import forms
from django.utils.text import normalize_newlines

from inventory.models import Product


class _MultilineField(forms.CharField):
    """A browser counts a line break as one character, but sends it as two."""

    def to_python(self, value: Any) -> str:
        return normalize_newlines(super().to_python(value) or "")


class _ProductField(forms.ModelChoiceField):  # type: ignore[type-arg]
    def label_from_instance(self, obj: Product) -> str:
        return obj.name


class ReviewForm(forms.Form):
    product = _ProductField(Product.objects.all(), to_field_name="sku", empty_label=None)
    text = _MultilineField(
        label="Your review", max_length=2000, widget=forms.Textarea(attrs={"rows": 4})
    )
