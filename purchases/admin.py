"""Purchases in the admin. They are read-only: only operations change them."""

from django.contrib import admin
from django.urls import reverse
from django.utils.html import format_html

from inventory.currencies import format_amount
from locks.admin.read_only import ReadOnlyAdmin
from operations.models import Operation
from purchases.models import Payer, Purchase


@admin.register(Purchase)
class PurchaseAdmin(ReadOnlyAdmin):
    list_display = ("id", "owner", "sku", "quantity", "total", "state", "created_at")
    exclude = ("operation", "amount", "currency")
    readonly_fields = ("total", "call")
    list_filter = ("state",)
    list_select_related = ("owner",)
    search_fields = ("=id", "=operation", "=charge", "sku", "=owner__username")
    date_hierarchy = "created_at"

    @admin.display(ordering="amount")
    def total(self, purchase: Purchase) -> str:
        return format_amount(purchase.amount, purchase.currency)

    def call(self, purchase: Purchase) -> str:
        if not Operation.objects.filter(pk=purchase.operation).exists():
            return f"{purchase.operation} (no longer stored)"
        page = reverse("admin:operations_operation_change", args=[purchase.operation])
        return format_html('<a href="{}">{}</a>', page, purchase.operation)


# Editable, to link users to customers that already exist at the gateway.
admin.site.register(Payer, list_display=("owner", "gateway_id"), raw_id_fields=("owner",))
