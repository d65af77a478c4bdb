from django.urls import path
from rest_framework.decorators import api_view
from rest_framework.response import Response

from depot import MINOR
from depot.effects import effect

urlpatterns = []

if MINOR >= 10:
    from operations.api import idempotent

    @idempotent(atomic=True)
    @api_view(["POST"])
    def order(request):
        effect("order")
        return Response(request.data, 201)

    urlpatterns += [path("orders", order)]
