"""``manage.py erase_user``: remove the personal data in a user's operations."""

import argparse
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import transaction
from django.db.models import QuerySet

from operations.controls import audit
from operations.controls.users import find_user
from operations.housekeeping import personal_data
from operations.management.author import author_of


class Command(BaseCommand):
    help = "Remove a user's payloads, results, keys and tokens. The account is left to the project."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("username")
        parser.add_argument("--reason", required=True, help="Recorded in the audit log.")

    def handle(self, *_: Any, username: str, reason: str, **__: Any) -> None:
        user = find_user(username)
        if user is None:
            raise CommandError(f"There is no user {username!r}.")
        subject = f"user:{user.pk}"
        with transaction.atomic():
            # The foreign key makes new operations wait for this lock, so none loses its payload.
            QuerySet(type(user)).select_for_update().get(pk=user.pk)
            if unsettled := personal_data.unsettled(user.pk):
                raise CommandError(
                    f"Nothing was erased: {unsettled} operations have not ended. Wait for them, "
                    "cancel them or discard their dead letters, and run this again."
                )
            self.erase(user)
            audit.record(author_of(None), "user.erase", subject, reason=reason)
        self.stdout.write(f"The data of {subject} has been erased.")

    def erase(self, user: Any) -> None:
        """Erase the data, in a transaction. A project extends this to erase its own."""
        personal_data.erase(user.pk)
