"""Deprecated names, as in ``celery -A inventory.restocking worker``. Use ``inventory.tasks``."""
