"""The decorator, its system check and its part of the OpenAPI document."""

import pytest
from django.db import transaction
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from drf_spectacular.generators import SchemaGenerator
from drf_spectacular.utils import OpenApiParameter, extend_schema, extend_schema_view
from rest_framework.decorators import action, api_view
from rest_framework.views import APIView

from operations.api import SubmitView, idempotent
from operations.api.checks import check_views
from tests.lab.idempotent_site import (
    GroupFields,
    Groups,
    Open,
    create,
    is_replay,
    saved,
)

pytestmark = pytest.mark.slow


class Async(APIView):
    async def post(self, request): ...


@pytest.mark.quick
@pytest.mark.parametrize(
    ("view", "options", "advice"),
    [
        (Groups.create, {}, r'actions=\["create"\]'),
        (create, {"key": str}, "needs a DRF view"),
        (View, {}, "subclass of APIView"),
        (View.as_view(), {}, "subclass of APIView"),
        (Async, {}, "Write it with def"),
        (SubmitView, {}, "Remove @idempotent"),
        (Open.as_view(), {}, "above your own class"),
        (Open, {"action": []}, "no option 'action'"),
        (Open, {"actions": "post"}, "list of names"),
        (Open, {"scope": "tenant"}, "function of the request"),
        (Open, {"atomic": "no"}, "True or False"),
    ],
)
def test_a_wrong_use_says_what_to_write(view, options, advice):
    with pytest.raises(TypeError, match=advice):
        idempotent(**{"atomic": True} | options)(view)


BARE_USES = [
    lambda: idempotent(create),
    lambda: idempotent(required=True)(api_view(["POST"])(create)),
    lambda: idempotent(type("View", (Groups,), {})),
    lambda: method_decorator(idempotent, name="options")(type("Plain", (View,), {})),
    lambda: idempotent(actions=["create"])(idempotent(actions=[])(type("View", (Groups,), {}))),
]


@pytest.mark.quick
@pytest.mark.parametrize("decorate", BARE_USES)
def test_a_view_must_say_whether_it_wants_a_transaction(decorate):
    with pytest.raises(TypeError, match="needs atomic=True or atomic=False"):
        decorate()


@pytest.mark.parametrize("decorate", BARE_USES)
def test_atomic_requests_has_made_that_choice(atomic_requests, decorate):
    assert callable(decorate())


@pytest.mark.quick
def test_a_function_is_protected(site):
    site.route(idempotent(atomic=True)(api_view(["POST"])(create)))
    assert (site.statuses(), saved()) == ([201, 201], 1)


def test_subclasses_inherit_the_options_that_they_do_not_name(site):
    @idempotent(atomic=True, required=True)
    class Base(Open):
        def post(self, request):
            return create(request)

        put = post

    class Child(Base):
        def __init__(self):
            """It does not call ``super()``."""

    only_put = idempotent(actions=["put"])(type("OnlyPut", (Base,), {}))
    exempt = idempotent(actions=[])(type("Exempt", (Base,), {}))
    for view, statuses in {Child: [400, 400], only_put: [201, 400], exempt: [201, 201]}.items():
        site.route(view.as_view())
        assert [
            site.send(key=None, method=each).status_code for each in ("POST", "PUT")
        ] == statuses


def test_actions_are_those_of_the_viewset(site):
    site.register(idempotent(atomic=True, actions=["destroy"])(type("View", (Groups,), {})))
    first, second = (site.send('{"name": "a"}', path="/groups") for _ in range(2))
    assert (first.status_code, second.status_code) == (201, 400)
    url = f"/groups/{first.json()['id']}"
    assert [is_replay(site.send(path=url, method="DELETE")) for _ in range(2)] == [False, True]


def test_the_check_finds_a_misspelled_action(site):
    site.register(
        idempotent(atomic=True, actions=["create", "destroy", "post"])(type("View", (Groups,), {}))
    )
    assert [(each.id, "'post'" in each.msg) for each in check_views()] == [
        ("operations.E051", True)
    ]


def test_a_method_that_is_no_action_is_an_error(site):
    site.register(idempotent(atomic=True, actions=["perform_create"])(type("View", (Groups,), {})))
    assert [each.id for each in check_views()] == ["operations.E051"]


def test_an_action_without_a_url_is_only_a_warning(site):
    view = idempotent(atomic=True, actions=["create", "destroy"])(type("View", (Groups,), {}))
    site.route(view.as_view({"post": "create"}))
    assert [each.id for each in check_views()] == ["operations.W051"]


def test_the_check_finds_a_key_that_cannot_commit_first(site, atomic_requests):
    view = site.serve(atomic=False)
    assert [each.id for each in check_views()] == ["operations.E050"]
    site.route(transaction.non_atomic_requests(view))
    assert check_views() == []


@pytest.mark.quick
def test_the_openapi_document_shows_the_header_where_it_applies(site):
    @idempotent(atomic=True)
    class Base(Groups): ...

    @extend_schema(parameters=[OpenApiParameter("all")])
    @extend_schema_view(update=extend_schema(parameters=[OpenApiParameter("own")]))
    @idempotent(atomic=True, actions=["create", "update", "copy"])
    class Described(Base):
        @extend_schema(summary="Copy")
        @action(detail=False, methods=["post"])
        def copy(self, request): ...

    def function(**options):
        describe = extend_schema(request=GroupFields, responses=GroupFields)
        return idempotent(**{"atomic": True} | options)(describe(api_view(["POST"])(create)))

    site.register(Described)
    site.urlpatterns += [path("strict", function(required=True)), path("hook", function(key=str))]
    paths = SchemaGenerator(urlconf=site).parse(None, public=True)

    def parameters(url, method):
        found = paths[url][method].get("parameters", ())
        return {each["name"]: each.get("required", False) for each in found if each["in"] != "path"}

    keyed = {"Idempotency-Key": False, "all": False}
    assert parameters("/groups", "post") == parameters("/groups/copy", "post") == keyed
    assert parameters("/groups/{id}", "put") == keyed | {"own": False}
    assert parameters("/groups", "get") == parameters("/groups/{id}", "delete") == {"all": False}
    assert parameters("/strict", "post") == {"Idempotency-Key": True}
    assert parameters("/hook", "post") == {}
