"""All URLs but ``/healthz`` and ``/readyz``: see ``config.middleware``."""

from importlib import import_module
from importlib.util import find_spec

from django.conf import settings
from django.contrib import admin
from django.urls import include, path, re_path
from django.views.decorators.csrf import csrf_exempt
from django.views.generic import RedirectView

from config import error_handlers, openapi_views

_v1 = [
    "operations.api.urls",
    "inventory.urls",
    "purchases.urls",
    *(f"{app}.urls" for app in settings.EXTRA_APPS if find_spec(f"{app}.urls")),
]

admin.site.site_url = None
admin.site.enable_nav_sidebar = False  # the header leads to the pages of operators

urlpatterns = [
    # One list, since Django looks through each include by itself.
    path("api/v1/", include([url for name in _v1 for url in import_module(name).urlpatterns])),
    path("", openapi_views.redirect_to_page),
    path("shop", RedirectView.as_view(url="shop/")),
    path("shop/", include("purchases.storefront")),
    path("api/schema", openapi_views.DocumentView.as_view(), name="schema"),
    path(
        openapi_views.PAGE.removeprefix("/"), openapi_views.SwaggerView.as_view(url_name="schema")
    ),
    path("admin/", admin.site.urls),
    # Also with DEBUG, a client gets a problem and no page.
    re_path("", csrf_exempt(error_handlers.handler404)),
]

handler400 = "config.error_handlers.handler400"
handler403 = "config.error_handlers.handler403"
handler404 = "config.error_handlers.handler404"
handler500 = "config.error_handlers.handler500"
