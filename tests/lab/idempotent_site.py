"""A project's URLs with ordinary DRF views. Django's groups stand for the rows that they save."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.contrib.auth.models import Group, User
from django.db import connection, connections, transaction
from django.urls import clear_url_caches, re_path
from rest_framework import routers, serializers, viewsets
from rest_framework.response import Response
from rest_framework.test import APIClient
from rest_framework.views import APIView

from operations.api import idempotent

JSON = "application/json"


class Open(APIView):
    permission_classes = []


class OwnTransaction(Open):
    def dispatch(self, *args, **kwargs):
        with transaction.atomic():
            return super().dispatch(*args, **kwargs)


class OwnDispatch(Open):
    def dispatch(self, *args, **kwargs):
        response = super().dispatch(*args, **kwargs)
        response["Seen"] = response.get("Seen", "") + "once"
        return response


class GroupFields(serializers.ModelSerializer):
    class Meta:
        model = Group
        fields = ["id", "name"]


class Groups(viewsets.ModelViewSet):
    queryset = Group.objects.all()
    serializer_class = GroupFields


def save(label="row"):
    return Group.objects.create(name=f"{label} {uuid.uuid4()}")


def saved(label="row"):
    return Group.objects.filter(name__startswith=label).count()


def create(request):
    return Response({"id": save().pk}, 201)


def code_of(response):
    return response.status_code, response.json()["type"].rpartition(":")[2]


def is_replay(response):
    return response.get("Idempotent-Replayed") == "true"


def closing(function):
    try:
        return function()
    finally:
        connections.close_all()


def elsewhere(function):
    """Call it on another connection."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(closing, function).result()


class IdempotentSite:
    """It also serves as ``ROOT_URLCONF``."""

    def __init__(self):
        Group.objects.all().delete()
        self.user = User.objects.create(username="buyer")
        self.urlpatterns = []

    def serve(self, handler=create, *, base=Open, attributes=None, **options):
        """Serve a function of the request at every path, for every method."""
        methods = dict.fromkeys(("get", "post", "put"), lambda _, request: handler(request))
        if not connection.settings_dict["ATOMIC_REQUESTS"]:
            options.setdefault("atomic", True)
        view = idempotent(**options)(type("Act", (base,), methods | (attributes or {})))
        return self.route(view.as_view())

    def route(self, callback):
        self.urlpatterns = [re_path("", callback)]
        clear_url_caches()
        return callback

    def register(self, viewset):
        router = routers.SimpleRouter(trailing_slash=False)
        router.register("groups", viewset)
        self.urlpatterns = router.urls
        clear_url_caches()

    def send(self, body="{}", type=JSON, *, key="1", path="/act", method="POST", user=..., **meta):
        client = APIClient(raise_request_exception=False)
        if user is not None:
            client.force_authenticate(self.user if user is ... else user)
        if key is not None:
            meta["HTTP_IDEMPOTENCY_KEY"] = key
        return client.generic(method, path, body, type, **meta)

    def statuses(self, count=2, **options):
        return [self.send(**options).status_code for _ in range(count)]


@pytest.fixture
def site(database, settings):
    settings.MIDDLEWARE = []
    settings.ALLOWED_HOSTS = ["*"]
    settings.ROOT_URLCONF = IdempotentSite()
    return settings.ROOT_URLCONF
