"""Products, inventories and owned items in the admin. Only products can be edited."""

from typing import TYPE_CHECKING, Any

from django import forms
from django.contrib import admin
from django.contrib.messages import ERROR
from django.core.validators import MinValueValidator, RegexValidator
from django.http import HttpRequest
from django.utils.decorators import method_decorator

from inventory import stock
from inventory.caches import PRODUCT, PRODUCT_PAGE
from inventory.limits import LARGEST_NUMBER
from inventory.models import Inventory, OwnedItem, Product
from locks.admin.read_only import ReadOnlyAdmin
from locks.cache import invalidate
from operations.api import idempotent

if TYPE_CHECKING:
    _ProductForm = forms.ModelForm[Product]
    _ProductAdmin = admin.ModelAdmin[Product]
else:
    _ProductForm = forms.ModelForm
    _ProductAdmin = admin.ModelAdmin


class ProductForm(_ProductForm):
    restock = forms.IntegerField(
        required=False,
        min_value=-LARGEST_NUMBER,
        max_value=LARGEST_NUMBER,
        help_text="Pieces to add. A negative number removes pieces that are not reserved.",
    )

    class Meta:
        model = Product
        fields = ("sku", "name", "price_minor", "currency")

    # Without these two, an error would name the table's constraint.
    def clean_price_minor(self) -> int:
        price: int = self.cleaned_data["price_minor"]
        MinValueValidator(1)(price)
        return price

    def clean_currency(self) -> str:
        currency: str = self.cleaned_data["currency"]
        RegexValidator("^[a-z]{3}$", "Enter three small letters, such as eur.")(currency)
        return currency


@admin.register(Product)
@method_decorator(idempotent(atomic=True), name="add_view")
@method_decorator(idempotent(atomic=True), name="change_view")
class ProductAdmin(_ProductAdmin):
    """Without the decorator, a double click on "Save" would restock twice."""

    form = ProductForm
    list_display = ("sku", "name", "price_minor", "currency", "available", "reserved", "version")
    search_fields = ("sku", "name")

    def get_readonly_fields(self, _: HttpRequest, obj: Product | None = None) -> list[str]:
        # The stock may have changed since the page was loaded. So the form never writes it back.
        return ["available", "reserved", "version", *(["sku"] if obj else [])]

    def save_model(
        self, request: HttpRequest, obj: Product, form: _ProductForm, change: bool
    ) -> None:
        stale = [PRODUCT.key(sku=obj.sku), *([] if change else [PRODUCT_PAGE.every_key()])]
        invalidate(*stale)
        fields = [name for name in form.changed_data if name != "restock"]
        obj.save(update_fields=fields if change else None)
        quantity: Any = form.cleaned_data.get("restock")
        if quantity and not stock.restock(obj.pk, quantity):
            self.message_user(
                request, "The stock is unchanged: these pieces are reserved, or too many.", ERROR
            )

    def has_delete_permission(self, *_: Any, **__: Any) -> bool:
        return False


@admin.register(Inventory)
class InventoryAdmin(ReadOnlyAdmin):
    list_display = ("owner", "revision", "version", "fence")
    list_select_related = ("owner",)


@admin.register(OwnedItem)
class OwnedItemAdmin(ReadOnlyAdmin):
    list_display = ("owner", "sku", "quantity", "source", "operation")
    list_filter = ("source",)
    list_select_related = ("owner",)
    search_fields = ("=owner__username", "sku")
