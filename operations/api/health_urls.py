"""The routes of the liveness and readiness probes, which need no login."""

from django.urls import path

from operations.api.health import healthz, readyz

urlpatterns = [
    path("healthz", healthz),
    path("readyz", readyz),
]
