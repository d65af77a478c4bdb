"""``manage.py second_factor``: register the device of an operator for the login of the admin."""

import argparse
from typing import Any

from django.apps import apps
from django.core.management.base import BaseCommand, CommandError
from django.db import transaction
from django.utils.module_loading import import_string

from operations.management.author import author_of
from operations.operators.controls.users import find_user
from operations.store.controls import audit


class Command(BaseCommand):
    help = "Register an authenticator app for a user. Earlier ones of the user become invalid."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("username")

    def handle(self, *_: Any, username: str, **__: Any) -> None:
        if not apps.is_installed("django_otp"):
            raise CommandError("Set ADMIN_SECOND_FACTOR=1 first, also for this command.")
        user = find_user(username)
        if user is None:
            raise CommandError(f"There is no user {username!r}.")
        # Django can load this model only when its app is installed.
        devices = import_string("django_otp.plugins.otp_totp.models.TOTPDevice").objects
        author = author_of(None)
        with transaction.atomic():
            devices.filter(user=user).delete()
            device = devices.create(user=user, name="authenticator app")
            audit.record(author, "second_factor.issue", f"user:{user.pk}", reason="a new device")
        self.stdout.write(
            "Enter this URL, or its secret, into the authenticator app. It is not shown again:"
        )
        self.stdout.write(device.config_url)
