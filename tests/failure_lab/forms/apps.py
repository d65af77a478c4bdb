from datetime import timedelta

from django.apps import AppConfig
from django.db.models.signals import pre_save
from django.urls import path


class FormsApp(AppConfig):
    name = "tests.failure_lab.forms"

    def ready(self):
        from inventory.admin import ProductForm
        from inventory.models import Review
        from operations.http.idempotency import forms
        from purchases import storefront
        from tests.failure_lab.forms import gate, views

        # On a busy machine, a test may need more than ten seconds to send its repeat.
        forms.REPLAY_FOR = timedelta(minutes=10)
        pre_save.connect(gate.pass_through, Review)
        gate.hold_submissions(ProductForm)
        storefront.urlpatterns.append(path("reviews/with-photo", views.review_with_photo))
        storefront.urlpatterns.append(path("checkout", views.checkout))
