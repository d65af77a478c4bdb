"""``$SEKALI`` says how far the switch has come: absent, installed, claims or durable."""

import os

from shop.notes import note

from mysite.celery import ADD_ONS

SECRET_KEY = "only for the tests of the project's own worker"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
CELERY_BROKER_URL = os.environ["BROKER_URL"]
CELERY_RESULT_BACKEND = os.environ["REDIS_URL"]
CELERY_TASK_ROUTES = {"shop.tasks.routed": {"queue": "reports"}}
CELERY_IMPORTS = []

if os.environ["SEKALI"] != "absent":
    INSTALLED_APPS += ["operations", "locks"]
    SEKALI_REDIS_URL = os.environ["REDIS_URL"]
    if "CLAIM_TTL" in os.environ:
        SEKALI_CLAIM_TTL = float(os.environ["CLAIM_TTL"])
    if "MAX_LOSSES" in os.environ:
        SEKALI_MAX_LOSSES = int(os.environ["MAX_LOSSES"])
    if "EARLY_RESEND" in os.environ:
        SEKALI_LOST_MESSAGE_AGE, SEKALI_LOST_MESSAGE_INTERVAL = 1, 0.5

if "email" in ADD_ONS:
    INSTALLED_APPS += ["djcelery_email"]
    EMAIL_BACKEND = "djcelery_email.backends.CeleryEmailBackend"
    CELERY_EMAIL_BACKEND = "shop.mail.Greylisting"
    CELERY_EMAIL_TASK_CONFIG = {"default_retry_delay": 0.1}

if "batches" in ADD_ONS:
    CELERY_IMPORTS += ["shop.clicks"]

if "structlog" in ADD_ONS:
    import structlog

    def _note_line(_logger, _level, line):
        note("structlog", line["event"], line.get("request_id"), "duration_ms" in line)
        raise structlog.DropEvent

    INSTALLED_APPS += ["django_structlog"]
    DJANGO_STRUCTLOG_CELERY_ENABLED = True
    structlog.configure(processors=[structlog.contextvars.merge_contextvars, _note_line])

if "sentry" in ADD_ONS:
    import sentry_sdk
    from sentry_sdk.integrations.celery import CeleryIntegration

    sentry_sdk.init(
        os.environ["SENTRY_DSN"],
        traces_sample_rate=None if "NO_TRACES" in os.environ else 1,
        integrations=[CeleryIntegration(monitor_beat_tasks=True)],
    )

if "tenants" in ADD_ONS:
    DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
    DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
    INSTALLED_APPS = SHARED_APPS = ["django_tenants", "clients", *INSTALLED_APPS]
    TENANT_APPS = ["django.contrib.auth"]
    TENANT_MODEL, TENANT_DOMAIN_MODEL = "clients.Client", "clients.Domain"
