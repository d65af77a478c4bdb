"""``manage.py erase_user``, with the account and this project's data too."""

from typing import Any

from axes.utils import reset
from django.contrib.admin.models import LogEntry
from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import User
from django.contrib.contenttypes.models import ContentType

from inventory import personal_data as inventory
from operations.management.commands import erase_user
from purchases import personal_data as purchases


class Command(erase_user.Command):
    help = "Deactivate a user and remove their data. What accounting needs stays, without a name."

    def handle(self, *args: Any, **options: Any) -> None:
        if options["username"] and not options["dry_run"]:
            # This stays in force if open operations delay the rest.
            User.objects.filter(username=options["username"]).update(is_active=False)
        super().handle(*args, **options)

    def erase(self, user: Any) -> None:
        super().erase(user)
        purchases.erase(user.pk)
        inventory.erase(user.pk)
        reset(username=user.username.casefold())
        user.groups.clear()
        user.user_permissions.clear()
        name = f"erased-{user.pk}"
        User.objects.filter(pk=user.pk).update(
            username=name,
            password=make_password(None),
            **dict.fromkeys(("first_name", "last_name", "email"), ""),
            **dict.fromkeys(("is_staff", "is_superuser"), False),
            last_login=None,
        )
        # The admin's history has the name of each object that was changed there.
        about = ContentType.objects.get_for_model(User)
        LogEntry.objects.filter(content_type=about, object_id=user.pk).update(object_repr=name)
