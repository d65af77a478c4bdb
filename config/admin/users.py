"""Users and groups in the admin: only a superuser decides who may do what.

Otherwise the permission to change users would be that to become a superuser.
"""

from typing import Any

from django.contrib import admin
from django.contrib.auth import get_user_model
from django.contrib.auth.admin import GroupAdmin, UserAdmin
from django.contrib.auth.models import Group
from django.http import HttpRequest

from config.admin import user_deletion

_RIGHTS = ("is_staff", "is_superuser", "groups", "user_permissions")


class LimitedUserAdmin(UserAdmin):  # type: ignore[type-arg]
    """Staff without the rights of a superuser manage only ordinary users, and give no rights."""

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> Any:
        fields = super().get_readonly_fields(request, obj)
        return fields if request.user.is_superuser else (*fields, *_RIGHTS)

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return super().has_change_permission(request, obj) and _may_manage(request, obj)

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return super().has_delete_permission(request, obj) and _may_manage(request, obj)

    def get_deleted_objects(self, objs: Any, request: HttpRequest) -> Any:
        deleted, counts, forbidden, protected = super().get_deleted_objects(objs, request)
        protected = user_deletion.why_buyers_stay(objs) or protected
        if not (protected or request.POST.get("post")):
            user_deletion.warn_of_unfinished_calls(request, objs)
        return deleted, counts, forbidden - user_deletion.READ_ONLY, protected


class LimitedGroupAdmin(GroupAdmin):
    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return request.user.is_superuser and super().has_change_permission(request, obj)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return request.user.is_superuser and super().has_add_permission(request)

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Its members would lose their rights."""
        return request.user.is_superuser and super().has_delete_permission(request, obj)


def _may_manage(request: HttpRequest, user: Any) -> bool:
    """Whether the user of the request may manage this one.

    Whoever sets the password of an account can use it, so only a superuser manages operators.
    """
    return request.user.is_superuser or user is None or not (user.is_staff or user.is_superuser)


admin.site.unregister([get_user_model(), Group])
admin.site.register(get_user_model(), LimitedUserAdmin)
admin.site.register(Group, LimitedGroupAdmin)
