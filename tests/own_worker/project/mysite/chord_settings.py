"""``$RESULTS`` is the result backend, and ``$TASKS`` may name another module of tasks."""

import os

from mysite.settings import *
from mysite.settings import INSTALLED_APPS

INSTALLED_APPS += ["django_celery_results"]
CELERY_RESULT_BACKEND = os.environ["RESULTS"]
CELERY_IMPORTS = [os.environ.get("TASKS", "shop.chords")]
