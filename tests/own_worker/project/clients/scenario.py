"""Each tenant calls the same task in several ways."""

from celery import chord
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django_tenants.utils import schema_context
from mysite import app

from clients.models import Client
from clients.tasks import look


def run():
    with connection.schema_editor() as editor:
        editor.create_model(Client)
    Group.objects.all().delete()
    Group.objects.create(name="row of public")
    for name in ("a", "b"):
        Client.objects.create(schema_name=name)
        with connection.cursor() as cursor:
            cursor.execute(f"CREATE SCHEMA {name}")
            cursor.execute(
                f"CREATE TABLE {name}.auth_group AS SELECT 1 id, 'row of {name}' AS name"
            )
    results = {}
    for name in ("a", "b", "public"):
        with schema_context(name), transaction.atomic():
            results[name] = [
                look.delay(),
                look.delay(retries=1),
                app.send_task(look.name),
                (look.s() | look.s()).delay(),
                chord([look.s()], look.si()).delay(),
            ]
    return {name: [one.get() for one in each] for name, each in results.items()}
