from celery import signals
from django.apps import AppConfig
from django.conf import settings
from django.contrib.admin.apps import AdminConfig
from django.core.checks import Tags, register

from config import deploy_checks, telemetry, worker_signals
from locks.leases.process_identity import set_process_name
from operations.store import housekeeping
from sekali.conf import conf


class SecondFactorAdmin(AdminConfig):
    """Replaces ``django.contrib.admin`` when it asks for a second factor."""

    default_site = "config.admin_site.SecondFactorSite"


class ConfigApp(AppConfig):
    name = "config"

    def ready(self) -> None:
        for check in deploy_checks.ALL:
            register(check, Tags.security, deploy=True)
        # As operators read it in the list of leases; a worker gives its node name instead.
        set_process_name(conf.SEKALI_ROLE)
        signals.celeryd_init.connect(worker_signals.prepare)
        signals.worker_ready.connect(worker_signals.tell_systemd)
        housekeeping.further.add("config.pruning.prune")
        if settings.SENTRY_DSN:
            telemetry.start_sentry()
        if settings.OTEL_EXPORTER_OTLP_ENDPOINT:
            telemetry.start_open_telemetry()
