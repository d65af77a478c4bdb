"""Settings, URLs and processes of the project.

Celery's application is made here, so that every process that loads the settings
publishes through it.
"""

import sys

from config import celery_defaults, shop_tasks

if shop_tasks.read():
    from config.celery import app as celery_app

    celery_app.add_defaults(celery_defaults.for_tasks)
else:
    from config.legacy import celery

    sys.modules["config.celery"] = celery
    celery_app = celery.app

__all__ = ["celery_app"]
