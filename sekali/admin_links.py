"""Makes links into the admin that their reader may follow."""

from django.contrib.admin import AdminSite
from django.db.models import Model
from django.http import HttpRequest
from django.urls import reverse


def permitted_address(request: HttpRequest, site: AdminSite, to: Model | type[Model] | None) -> str:
    """Return the URL of a row's page or of a model's list, or "" if the user may not open it."""
    if to is None or not site.is_registered(model := to._meta.model):
        return ""
    if not site.get_model_admin(model).has_view_permission(request):
        return ""
    name = f"{site.name}:{model._meta.app_label}_{model._meta.model_name}"
    if isinstance(to, Model):
        return reverse(f"{name}_change", args=[to.pk])
    return reverse(f"{name}_changelist")
