"""What the log says after a project has named its deployment."""

from django.db.models.functions import Now

from operations.models import Node, Operation
from operations.running.dispatch.dispatcher import Dispatcher
from operations.running.dispatch.presence import Presence
from operations.running.dispatch.stranded_calls import StrandedCalls
from operations.store.accepting import deployments
from tests.lab.durable.echo_app import app, echo

__all__ = ["app", "echo"]


def warnings(caplog):
    return [each for each in caplog.records if each.msg == "calls_of_another_deployment"]


def test_the_dispatcher_names_the_command_and_adopts_nothing(app, echo, settings, caplog):
    echo.apply_async(countdown=600)
    StrandedCalls().report()
    assert not warnings(caplog)

    unnamed, settings.SEKALI_DEPLOYMENT = deployments.name(), "production"
    Dispatcher(None).run(stopping=lambda _: True)
    (warning,) = warnings(caplog)
    assert (warning.deployment, warning.waiting) == (unnamed, 1)
    assert "manage.py sekali calls adopt" in warning.remedy
    assert Operation.objects.get().deployment == unnamed


def test_it_warns_once_when_the_other_deployment_has_stopped(app, echo, settings, caplog):
    echo.apply_async(countdown=600)
    Presence(Node.Role.CELERY_WORKER, "celery@old").renew()
    settings.SEKALI_DEPLOYMENT = "production"
    stranded = StrandedCalls()
    stranded.report()
    assert not warnings(caplog)

    Node.objects.update(stopped=True, seen_at=Now())
    stranded.report()
    stranded.report()
    assert len(warnings(caplog)) == 1
