"""An array field that works without ``django.contrib.postgres`` in ``INSTALLED_APPS``."""

from typing import Any

from django.contrib.postgres import fields
from django.core.checks import CheckMessage


class ArrayField(fields.ArrayField):
    """Django's ``ArrayField``, without the check that ``django.contrib.postgres`` is installed.

    Django 6 demands that app for every array, although plain text arrays work without it.
    """

    def check(self, **kwargs: Any) -> list[CheckMessage]:
        return [error for error in super().check(**kwargs) if error.id != "postgres.E005"]

    def deconstruct(self) -> Any:
        name, _, args, kwargs = super().deconstruct()
        return name, "django.contrib.postgres.fields.ArrayField", args, kwargs
