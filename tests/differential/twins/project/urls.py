"""Serves each function of the project's code as a view, with a JSON list as its arguments."""

import json
from importlib import import_module

from django.conf import settings
from django.db import transaction
from django.http import JsonResponse
from django.urls import path

from tests.differential.twins.project.celery import app

code = import_module(settings.CODE)


def view(request, name):
    return JsonResponse(getattr(code, name)(*json.loads(request.body)), safe=False)


@transaction.non_atomic_requests
def delay(request, name):
    result = app.tasks[f"{settings.CODE}.{name}"].delay(*json.loads(request.body))
    return JsonResponse(result.id, safe=False)


@transaction.non_atomic_requests
def active(request):
    workers = app.control.inspect(limit=1, timeout=5).active() or {}
    return JsonResponse(sum(map(len, workers.values())), safe=False)


urlpatterns = [
    path("view/<name>", view),
    path("delay/<name>", delay),
    path("active", active),
    path("orders", code.create_order),
    path("export", code.export),
    path("export_for_client", code.export_for_client),
]
