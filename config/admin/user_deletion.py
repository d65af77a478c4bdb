"""What the admin says before it deletes users."""

from collections.abc import Iterable
from typing import Any

from django.contrib import messages
from django.contrib.auth.models import User
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html, format_html_join

from inventory.models import Inventory, OwnedItem
from operations.formats.choices import OPEN, State
from operations.models import Operation
from operations.store.controls.kind_names import label
from purchases.models import Purchase

#: The admin deletes none of these by itself, so no permission decides whether they go with a user.
READ_ONLY = {model._meta.verbose_name for model in (Inventory, OwnedItem, Purchase)}
_MOST_NAMED = 20


def why_buyers_stay(users: Iterable[Any]) -> list[str]:
    """Return the reason and the next step for each of the users who has purchases."""
    buyers = User.objects.filter(pk__in=Purchase.objects.filter(owner__in=users).values("owner"))
    return [
        f"The purchases of {buyer}, which accounting needs. The account has to stay, but "
        "manage.py erase_user deactivates it and removes its name and personal data."
        for buyer in buyers
    ]


def warn_of_unfinished_calls(request: HttpRequest, users: Iterable[Any]) -> None:
    calls = Operation.objects.filter(owner__in=users, state__in=[*OPEN, State.DEAD])
    if not (count := calls.count()):
        return
    may_view = request.user.has_perm("operations.view_operation")
    named = calls.order_by("seq").values_list("pk", "kind", "state")[: _MOST_NAMED * may_view]
    links = (
        (reverse("admin:operations_operation_change", args=[id]), label(kind), state)
        for id, kind, state in named
    )
    text = format_html(
        "Unfinished calls that would lose their owner, and may then fail: {}. "
        "First let them end, cancel them or resolve their dead letters.{}",
        count,
        format_html_join("", '<br><a href="{}">{}</a> ({})', links),
    )
    messages.warning(request, text)
