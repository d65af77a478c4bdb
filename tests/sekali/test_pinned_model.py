"""No model may forget its base class, or the ``Meta`` of it."""

import pytest
from django.apps import apps
from django.core.management import call_command

from sekali.pinned_model import PinnedManager

pytestmark = pytest.mark.slow


def test_every_model_is_pinned():
    models = [model for app in ("operations", "locks") for model in apps.all_models[app].values()]
    assert len(models) > 25
    for model in models:
        assert model._meta.required_db_vendor == "postgresql", model
        for manager in (model._base_manager, model._default_manager):
            assert isinstance(manager, PinnedManager), model


def test_the_migrations_are_complete(db):
    call_command("makemigrations", "--check", "--dry-run")
