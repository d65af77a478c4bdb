"""Runs a data migration on the rows that a test has stored."""

from importlib import import_module

from django.apps import apps
from django.db import connection


def convert(name):
    migration = import_module(f"operations.migrations.{name}").Migration
    with connection.schema_editor(atomic=migration.atomic) as editor:
        for operation in migration.operations:
            operation.code(apps, editor)
