from django.urls import include, path

from tests.bench.shop import MODULE

urlpatterns = [path("api/v1/", include("tests.bench.shop.urls"))]
if MODULE == "sekali":
    urlpatterns.append(path("api/v1/", include("operations.api.urls")))
