import os

from celery import Celery

ADD_ONS = os.environ.get("ADD_ONS", "").split()

if "tenants" in ADD_ONS:
    from tenant_schemas_celery.app import CeleryApp as Celery

app = Celery("mysite")
if os.environ["SEKALI"] in ("claims", "durable"):
    from operations.celery import make_durable

    options = {"only": []} if os.environ["SEKALI"] == "claims" else {}
    if "NO_REUSE" in os.environ:
        options["reuse_connections"] = False
    # The drills kill workers among all sorts of tasks, and expect each call to finish.
    make_durable(app, rerun_lost=True, **options)
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()

if "structlog" in ADD_ONS:
    from django_structlog.celery.steps import DjangoStructLogInitStep

    app.steps["worker"].add(DjangoStructLogInitStep)
