"""``manage.py export_user``, with this project's data too."""

from typing import Any

from inventory import personal_data as inventory
from operations.management.commands import export_user
from purchases import personal_data as purchases

_ACCOUNT = ("username", "first_name", "last_name", "email", "date_joined", "last_login")


class Command(export_user.Command):
    def export(self, user: Any) -> dict[str, Any]:
        return {
            "account": {name: getattr(user, name) for name in _ACCOUNT},
            "inventory": inventory.export(user.pk),
            "purchases": purchases.export(user.pk),
            "reviews": inventory.export_reviews(user.pk),
            **super().export(user),
        }
