"""Products, inventories and owned items in the admin. Only products can be edited."""

from typing import TYPE_CHECKING, Any

from django import forms
from django.contrib import admin
from django.contrib.messages import ERROR
from django.core.validators import MinValueValidator
from django.http import HttpRequest
from django.utils.decorators import method_decorator

from inventory import stock
from inventory.caches import PRODUCT, PRODUCT_PAGE
from inventory.currencies import CURRENCIES, format_amount, has_unconfirmed_unit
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

_PRICE = {"price_minor", "currency"}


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

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Make ``changed_data`` compare with what the page showed, and not with the current row.
        for name in self.fields.keys() - {"restock"}:
            self.fields[name].show_hidden_initial = not self.instance._state.adding

    def clean_price_minor(self) -> int:
        price: int = self.cleaned_data["price_minor"]
        MinValueValidator(1)(price)  # without this, the error would name the table's constraint
        return price

    def clean_currency(self) -> str:
        currency: str = self.cleaned_data["currency"]
        if "currency" not in self.changed_data:
            return currency
        if currency not in CURRENCIES:
            raise forms.ValidationError("Enter a currency's code in small letters, such as eur.")
        if has_unconfirmed_unit(currency):
            raise forms.ValidationError(
                "Stripe counts ISK and UGX in hundredths, so 500 is 5 ISK. Enter such prices in "
                "the same way, and set STRIPE_ISK_UGX_IN_HUNDREDTHS=1 first."
            )
        return currency

    def clean(self) -> None:
        """Refuse a new price or currency if either has changed since the page was opened."""
        super().clean()
        if self.instance._state.adding or not _PRICE & set(self.changed_data):
            return
        current = Product.objects.select_for_update(no_key=True).get(pk=self.instance.pk)
        shown = {name: self.data.get(self[name].html_initial_name) for name in _PRICE}
        if shown != {name: str(getattr(current, name)) for name in _PRICE}:
            price = format_amount(current.price_minor, current.currency)
            raise forms.ValidationError(
                f"The price has changed to {price} since you opened this page. "
                "Nothing was saved. Open the product again."
            )


@admin.register(Product)
@method_decorator(idempotent(atomic=True), name="add_view")
@method_decorator(idempotent(atomic=True), name="change_view")
class ProductAdmin(_ProductAdmin):
    """Without the decorator, a double click on "Save" would restock twice."""

    form = ProductForm
    list_display = ("sku", "name", "price", "available", "reserved", "version")
    search_fields = ("sku", "name")

    @admin.display(ordering="price_minor")
    def price(self, product: Product) -> str:
        return format_amount(product.price_minor, product.currency)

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
    list_display = fields = ("owner", "revision", "version")
    list_select_related = ("owner",)


@admin.register(OwnedItem)
class OwnedItemAdmin(ReadOnlyAdmin):
    list_display = ("owner", "sku", "quantity", "source", "operation")
    list_filter = ("source",)
    list_select_related = ("owner",)
    search_fields = ("=owner__username", "sku")
