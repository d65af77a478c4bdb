"""The form with which a browser sends a review."""

from django import forms

from inventory.models import Product


class ReviewForm(forms.Form):
    product = forms.ModelChoiceField(Product.objects.all(), to_field_name="sku", empty_label=None)
    text = forms.CharField(
        label="Your review", max_length=2000, widget=forms.Textarea(attrs={"rows": 4})
    )
