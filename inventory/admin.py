"""Products, inventories and owned items in the admin. Only products can be edited."""

from typing import TYPE_CHECKING, Any

from django import forms
from django.contrib import admin
from django.core.validators import MinValueValidator
from django.http import HttpRequest
from django.utils.decorators import method_decorator

from inventory import stock
from inventory.caches import PRODUCT, PRODUCT_PAGE
from inventory.currencies import CURRENCIES, format_amount, has_unconfirmed_unit
from inventory.limits import LARGEST_NUMBER
from inventory.models import Inventory, OwnedItem, Product
from locks.admin.read_only import GuardedAdmin, ReadOnlyAdmin
from locks.cache import invalidate
from operations.admin.late_form import LateForm
from operations.api import idempotent

if TYPE_CHECKING:
    _ProductForm = forms.ModelForm[Product]
else:
    _ProductForm = forms.ModelForm


class ProductForm(LateForm, _ProductForm):
    compared = ("name", "price_minor", "currency")
    inseparable = ("price_minor", "currency")

    restock = forms.IntegerField(
        required=False,
        min_value=-LARGEST_NUMBER,
        max_value=LARGEST_NUMBER,
        help_text="Pieces to add. A negative number removes pieces that are not reserved.",
        # Otherwise a browser fills the number in again after "Back", and "Save" restocks twice.
        widget=forms.NumberInput(attrs={"autocomplete": "off"}),
    )

    class Meta:
        model = Product
        fields = ("sku", "name", "price_minor", "currency")

    def __init__(self, data: Any = None, *args: Any, **kwargs: Any) -> None:
        """Lock the product of a submitted form, so that each check still holds when it is saved."""
        if data is not None and (product := kwargs.get("instance")):
            product.refresh_from_db(from_queryset=Product.objects.select_for_update(no_key=True))
        super().__init__(data, *args, **kwargs)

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

    def clean_restock(self) -> int:
        quantity: int = self.cleaned_data["restock"] or 0
        available, reserved = self.instance.available, self.instance.reserved
        if available + quantity < reserved:
            raise forms.ValidationError(
                f"You can remove at most {available - reserved}: the stock is {available}, "
                f"with {reserved} reserved."
            )
        if available + quantity > LARGEST_NUMBER:
            raise forms.ValidationError(f"You can add at most {LARGEST_NUMBER - available}.")
        return quantity


@admin.register(Product)
@method_decorator(idempotent(atomic=True), name="add_view")
@method_decorator(idempotent(atomic=True), name="change_view")
class ProductAdmin(GuardedAdmin):
    """Without the decorator, a double click on "Save" would restock twice."""

    form: Any = ProductForm
    list_display = ("sku", "name", "price", "available", "reserved", "version")
    search_fields = ("sku", "name")

    @admin.display(ordering="price_minor")
    def price(self, product: Product) -> str:
        return format_amount(product.price_minor, product.currency)

    def get_readonly_fields(self, _: HttpRequest, obj: Any = None) -> list[str]:
        # The stock may have changed since the page was loaded. So the form never writes it back.
        return ["available", "reserved", "version", *(["sku"] if obj else [])]

    def save_model(self, _: HttpRequest, obj: Any, form: ProductForm, change: bool) -> None:
        stale = [PRODUCT.key(sku=obj.sku), *([] if change else [PRODUCT_PAGE.every_key()])]
        invalidate(*stale)
        obj.save(update_fields=form.compared if change else None)
        if quantity := form.cleaned_data["restock"]:
            stock.restock(obj.pk, quantity)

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
