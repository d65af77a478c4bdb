"""Views of forms: one for each way in which a request can end, and a checkout with a session."""

from django.db import transaction
from django.http import HttpResponse, StreamingHttpResponse
from django.shortcuts import redirect
from django.template.response import TemplateResponse
from django.urls import path
from django.views import View

from operations.api import idempotent
from operations.http.idempotency.form_protection import Ending, Unprotected
from operations.observability import logs
from tests.lab.idempotent_site import Open, save
from tests.operations.http.idempotency.browser import HTMX, NAVIGATION, add

LARGE = "x" * (2**20 + 1)
WITHOUT_TOKEN = {"csrfmiddlewaretoken": ""}


def function(respond, **options):
    return lambda: idempotent(**{"atomic": True} | options)(
        lambda request: save() and respond(request)
    )


def of_class(base=View, **methods):
    methods = {"post": lambda _self, _request: save() and HttpResponse()} | methods
    return lambda: idempotent(atomic=True)(type("Act", (base,), methods)).as_view()


def status(code):
    return function(lambda _: HttpResponse(status=code))


def streamed(_request):
    return StreamingHttpResponse([b"a"])


#: The view, the request's headers and fields, the exit of the decision, and the runs of two clicks.
EXITS = {
    "redirect": (status(302), NAVIGATION, {}, Ending.STORED, 1),
    "page": (status(200), NAVIGATION, {}, Ending.STORED, 1),
    "no content": (status(204), NAVIGATION, {}, Ending.STORED, 1),
    "rare 3xx": (status(304), NAVIGATION, {}, Ending.STORED, 1),
    "script streams": (function(streamed, field="k"), HTMX, {"k": "a"}, Ending.ONLY_STATUS, 1),
    "4xx": (status(400), NAVIGATION, {}, Ending.REFUSED, 2),
    "4xx to script": (status(400), HTMX, {}, Ending.REFUSED, 2),
    "5xx to script": (status(503), HTMX, {}, Ending.REFUSED, 2),
    "307": (status(307), NAVIGATION, {}, Ending.REFUSED, 2),
    "308": (status(308), NAVIGATION, WITHOUT_TOKEN, Ending.REFUSED, 2),
    "no browser": (status(200), {"Sec-Fetch-Mode": "cors"}, {}, Ending.NO_FORM, 2),
    "script": (status(200), HTMX, {}, Unprotected.SCRIPT, 2),
    "script lacks field": (function(streamed, field="k"), HTMX, {}, Unprotected.SCRIPT, 2),
    "no token": (status(302), NAVIGATION, WITHOUT_TOKEN, Unprotected.NO_TOKEN, 2),
    "DRF": (of_class(Open), NAVIGATION, {}, Unprotected.DRF, 2),
    "streamed": (function(streamed), NAVIGATION, {}, Unprotected.TOO_LARGE, 2),
    "large": (function(lambda _: HttpResponse(LARGE)), NAVIGATION, {}, Unprotected.TOO_LARGE, 2),
    "large template": (
        function(lambda request: TemplateResponse(request, "large")),
        *(NAVIGATION, {}, Unprotected.TOO_LARGE, 2),
    ),
    "no handler": (
        lambda: idempotent(atomic=True)(
            type("Act", (View,), {"dispatch": lambda _, each: add(each)})
        ).as_view(),
        *(NAVIGATION, {}, Unprotected.IN_DISPATCH, 2),
    ),
    "in dispatch": (
        of_class(dispatch=lambda _self, _request: save() and HttpResponse()),
        *(NAVIGATION, {}, Unprotected.IN_DISPATCH, 2),
    ),
}


def reports(caplog):
    records = [each for each in caplog.records if each.msg == "form_not_protected"]
    return [logs.TextFormatter().format(each) for each in records]


def fill_cart(request):
    request.session["cart"] = request.GET.getlist("item")
    return HttpResponse()


def checkout(request):
    if not request.session.pop("cart", None):
        return redirect("/empty")
    response = redirect("/thanks")
    request.session["order"] = save().pk
    response.set_cookie("ordered", "a b", max_age=60, samesite="Lax")
    return response


def shop(browser, view=checkout, **options):
    browser.serve(idempotent(**{"atomic": True} | options)(view), path("cart", fill_cart))
    browser.client.get("/cart?item=pen")


def failing_hook(request):
    transaction.on_commit(lambda: 1 / 0)
    return checkout(request)
