"""Who decides at the command line, for the audit log."""

import argparse
from typing import Any

from django.core.management.base import CommandError

from locks.management.login_name import login_name
from operations.operators.controls.users import find_user
from operations.store.controls.audit import Author


def add_author_arguments(
    parser: argparse.ArgumentParser, *, reason_required: bool, action: Any = "store"
) -> None:
    """Add the options ``--reason`` and ``--by``, which tell the audit log why and who."""
    parser.add_argument(
        "--reason",
        action=action,
        required=reason_required,
        default="",
        help="The reason, for the audit log.",
    )
    parser.add_argument(
        "--by", help="Your user name in Sekali. Default: your login on this machine."
    )


def add_preview_arguments(parser: argparse.ArgumentParser) -> None:
    """Add ``--reason`` and ``--by`` to a command that changes nothing without a reason."""
    add_author_arguments(parser, reason_required=False, action=_FilledReason)


class _FilledReason(argparse.Action):
    """Rejects an empty reason: an unset shell variable must not turn an action into its preview."""

    def __call__(self, parser: Any, namespace: Any, value: Any, _option: Any = None) -> None:
        if not value.strip():
            parser.error("--reason is empty. Give a reason for the audit log.")
        namespace.reason = value


def author_of(username: str | None) -> Author:
    """Return the audit log's author for a username, or for the system login if that is None.

    :raises CommandError: there is no such user
    """
    if username is None:
        return Author(f"command line: {login_name()}")
    user = user_named(username)
    return Author(user.get_username(), user.pk)


def user_named(username: str) -> Any:
    """Return the user with this name, or raise ``CommandError``."""
    if (user := find_user(username)) is None:
        raise CommandError(f"There is no user {username!r}.")
    return user
