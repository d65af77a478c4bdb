"""``manage.py tokens``: issue, list and revoke the bearer tokens of the REST API."""

import argparse
from datetime import timedelta
from typing import Any

from django.core.management.base import CommandError
from django.db import transaction
from django.utils import timezone

from locks.management.base import ReportCommand
from operations.http import tokens
from operations.management.author import author_of, user_named
from operations.models import ApiToken
from operations.models.api_token import digest
from operations.models.user_field import of_users_here, user_checked
from operations.store.controls import audit
from sekali.one_line import one_line


class Command(ReportCommand):
    help = "Issue, list and revoke the bearer tokens of the API."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        issue = actions.add_parser(
            "issue", help="Create a token and print it. It cannot be shown again."
        )
        issue.add_argument("username")
        issue.add_argument("--name", default="command line", help="What the token is for.")
        issue.add_argument(
            "--days", type=float, default=90, help="Its lifetime in days (default 90)."
        )
        listing = actions.add_parser("list", help="List tokens, without their secrets.")
        listing.add_argument("username", nargs="?")
        revoke = actions.add_parser("revoke", help="Revoke a token at once.")
        revoke.add_argument("id", type=int, help="Its id, as 'list' shows it.")

    def handle(self, *_: Any, **options: Any) -> None:
        match options["action"]:
            case "issue":
                self._issue(options["username"], options["name"], options["days"])
            case "list":
                self._list(options["username"])
            case "revoke":
                self._revoke(options["id"])

    def _issue(self, username: str, name: str, days: float) -> None:
        try:
            with user_checked(), transaction.atomic():
                token = tokens.issue(user_named(username), name, timedelta(days=days))
                _record("token.issue", ApiToken.objects.get(digest=digest(token)).pk)
        except (ValueError, OverflowError) as error:
            raise CommandError(str(error)) from error
        self.stdout.write(token)

    def _list(self, username: str | None) -> None:
        found = (
            ApiToken.objects.filter(of_users_here(ApiToken)).select_related("user").order_by("pk")
        )
        if username:
            found = found.filter(user=user_named(username))
        for token in found:
            if token.revoked_at is not None:
                state = f"revoked {token.revoked_at:%Y-%m-%d}"
            elif token.expires_at <= timezone.now():
                state = f"expired {token.expires_at:%Y-%m-%d}"
            else:
                state = f"until {token.expires_at:%Y-%m-%d}"
            cells = (token.pk, token.user.get_username(), token.name, state)
            self.stdout.write("\t".join(map(one_line, cells)))

    def _revoke(self, id: int) -> None:
        with transaction.atomic():
            is_here = ApiToken.objects.filter(of_users_here(ApiToken), pk=id).exists()
            if not (is_here and tokens.revoke(id)):
                raise CommandError(
                    f"There is no token {id} to revoke. 'manage.py tokens list' shows all."
                )
            _record("token.revoke", id)
        self.stdout.write(f"Token {id} is revoked.")


def _record(action: str, id: int) -> None:
    """Record the action in the audit log, as the admin does."""
    audit.record(author_of(None), action, f"token:{id}", reason="By 'manage.py tokens'.")
