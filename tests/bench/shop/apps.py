from django.apps import AppConfig

from tests.bench.shop import check_source, tool


class ShopApp(AppConfig):
    name = "tests.bench.shop"
    label = "shop"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self):
        tool()
        check_source()
