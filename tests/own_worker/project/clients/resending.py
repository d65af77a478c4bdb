"""One user sends one key twice to each tenant's domain. The module also serves as the URLs."""

from django.contrib.auth.models import Group, User
from django.db import connection
from django.test import override_settings
from django.urls import path
from django_tenants.utils import schema_context
from rest_framework.decorators import api_view
from rest_framework.response import Response
from rest_framework.test import APIClient

from clients.models import Client, Domain
from clients.tasks import look
from operations.api import idempotent


@idempotent(atomic=True, scope=lambda request: request.tenant)
@api_view(["POST"])
def create(_request):
    Group.objects.create(name="row")
    look.delay()
    return Response(connection.schema_name, 201)


urlpatterns = [path("", create)]


@override_settings(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    MIDDLEWARE=["django_tenants.middleware.main.TenantMainMiddleware"],
)
def run():
    with connection.schema_editor() as editor:
        editor.create_model(Client)
        editor.create_model(Domain)
    client = APIClient(headers={"Idempotency-Key": "1"})
    client.force_authenticate(User.objects.create(username="buyer"))
    seen = {}
    for name in ("a", "b"):
        with schema_context("public"), connection.cursor() as cursor:
            Domain.objects.create(domain=name, tenant=Client.objects.create(schema_name=name))
            cursor.execute(f"CREATE SCHEMA {name} CREATE TABLE auth_group (id serial, name text)")
        responses = [client.post("/", HTTP_HOST=name) for _ in range(2)]
        with schema_context(name):
            seen[name] = {
                "responses": [(each.json(), each.get("Idempotent-Replayed")) for each in responses],
                "rows": Group.objects.count(),
            }
    return seen
