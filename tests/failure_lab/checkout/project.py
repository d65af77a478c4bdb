"""A team's project in one file: a checkout, a wizard, an admin and an upload.

Each writes a group, whose name says what has run. While the file ``closed`` exists, a view waits
just before its write. While ``kill`` exists, the process dies after its next commit.
"""

import os
import signal
import time
import uuid
from pathlib import Path

from django import forms
from django.contrib import admin, messages
from django.contrib.auth import login
from django.contrib.auth.models import Group, User
from django.core.handlers.asgi import ASGIRequest
from django.db import transaction
from django.db.models.signals import pre_save
from django.dispatch import receiver
from django.shortcuts import redirect
from django.template.response import TemplateResponse
from django.urls import path
from django.utils.decorators import method_decorator
from formtools.wizard.views import SessionWizardView

from operations.api import idempotent

protected = idempotent(atomic=True) if os.environ["PROTECTED"] else lambda view: view


@receiver(pre_save, sender=Group)
def wait_at_gate(instance, **_):
    instance.name += f" {uuid.uuid4()}"
    Path(f"arrived-{uuid.uuid4()}").touch()
    while Path("closed").exists():
        time.sleep(0.05)
    if Path("kill").exists():
        Path("kill").unlink()
        transaction.on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))


def rendered_for_asgi(request, response):
    """Follow the guide's advice, since ASGI never renders the response of an abandoned click."""
    return response.render() if isinstance(request, ASGIRequest) else response


def show(request, text=""):
    return rendered_for_asgi(request, TemplateResponse(request, "page.html", {"text": text}))


def enter(request):
    login(request, User.objects.get_or_create(username="ada", is_staff=True, is_superuser=True)[0])
    return show(request)


def cart(request):
    request.session["cart"] = "pen"
    return redirect("/checkout")


@protected
def checkout(request):
    if request.method == "GET":
        return show(request)
    Group.objects.create(name=f"order {request.session.pop('cart', 'of nothing')}")
    messages.success(request, "Thank you for your order.")
    return redirect("/thanks")


@protected
def upload(request):
    if request.method == "GET":
        return show(request)
    Group.objects.create(name="upload")
    return show(request, f"Received {request.FILES['file'].size} bytes.")


class Step(forms.Form):
    answer = forms.CharField()


@protected
class Apply(SessionWizardView):
    form_list, template_name = (Step, Step), "page.html"

    def process_step(self, form):
        Group.objects.create(name=f"step {self.steps.current}")
        return super().process_step(form)

    def render_to_response(self, context):
        return rendered_for_asgi(self.request, super().render_to_response(context))

    def done(self, steps, **_):
        return show(self.request, " and ".join(step.cleaned_data["answer"] for step in steps))


@method_decorator(protected, name="add_view")
class GroupAdmin(admin.ModelAdmin):
    fields = ("name",)

    def response_add(self, request, group):
        return rendered_for_asgi(request, super().response_add(request, group))


admin.site.unregister(Group)
admin.site.register(Group, GroupAdmin)

urlpatterns = [
    *(path(view.__name__, view) for view in (enter, cart, checkout, upload)),
    path("thanks", show),
    path("apply", Apply.as_view()),
    path("admin/", admin.site.urls),
]
