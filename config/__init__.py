"""Settings, URLs and processes of the project.

Celery's application is made here, so that every process that loads the settings
publishes through it.
"""

from config import celery_defaults
from config.celery import app as celery_app

celery_app.add_defaults(celery_defaults.for_tasks)

__all__ = ["celery_app"]
