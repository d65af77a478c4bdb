import os
from uuid import uuid4

from django.apps import apps


def effect(name):
    """Each effect is one group in Django's own table."""
    apps.get_model("auth", "Group").objects.create(name=f"{name}#{uuid4()}")


def is_before_upgrade():
    return "BEFORE_UPGRADE" in os.environ
