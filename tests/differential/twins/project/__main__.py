"""Creates any missing table, and runs Django's threaded web server on the given port."""

import sys
from importlib import import_module

from django.apps import apps
from django.conf import settings
from django.core.servers.basehttp import WSGIServer, run
from django.core.wsgi import get_wsgi_application
from django.db import connection

application = get_wsgi_application()
import_module(settings.ROOT_URLCONF)
assert settings.USES_SEKALI or not {"sekali", "operations", "locks"} & sys.modules.keys()

with connection.schema_editor() as editor:
    for model in apps.get_app_config("project").get_models():
        if model._meta.db_table not in connection.introspection.table_names():
            editor.create_model(model)
connection.close()

WSGIServer.request_queue_size = 100
run("127.0.0.1", int(sys.argv[1]), application, threading=True, on_bind=lambda _: print("Serving"))
