from celery import shared_task
from django.contrib import admin
from django.urls import include, path

from tests.bench.small_shop import STAGE


def work(number):
    return number


TASKS = [shared_task(name=f"shop.task_{number}")(work) for number in range(50)]
urlpatterns = [path("admin/", admin.site.urls)]
if STAGE == "first_request":
    urlpatterns.append(path("", include("tests.bench.small_shop.orders")))
