"""``$RESULTS`` is the result backend, and ``$TASKS`` may name another module of tasks."""

import os

from mysite.settings import *
from mysite.settings import INSTALLED_APPS

INSTALLED_APPS += ["django_celery_results"]
CELERY_RESULT_BACKEND = os.environ["RESULTS"]
CELERY_IMPORTS = [os.environ.get("TASKS", "shop.chords")]
CELERY_RESULT_BACKEND_ALWAYS_RETRY = "LONG_PAUSES" in os.environ
if CELERY_RESULT_BACKEND_ALWAYS_RETRY:
    # Celery draws each pause at random below this, so that one soon outlasts any time limit.
    CELERY_RESULT_BACKEND_BASE_SLEEP_BETWEEN_RETRIES_MS = 10**9
    CELERY_RESULT_BACKEND_MAX_SLEEP_BETWEEN_RETRIES_MS = 10**9
