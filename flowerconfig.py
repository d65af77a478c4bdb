"""``celery -A config flower`` reads this file when it starts in this directory."""

import django

django.setup()

from config import celery_app  # noqa: E402
from operations.operators.diagnostics import flower  # noqa: E402  (it needs Django's apps)

basic_auth = flower.prepare()
flower.watch_all_workers(celery_app)
