"""What only a deployment without ``SHOP_TASKS`` needs. A new project can skip this package.

In such a deployment, the sync and Stripe's event are operations, ``celery -A config worker`` runs
all operations, and the restock belongs to a second Celery application.
"""

from importlib import import_module

from django.conf import settings


def declare_jobs() -> None:
    """Declare the operations even with ``SHOP_TASKS``, so that their stored calls can finish."""
    import_module("config.legacy.operations")
    if settings.RESTOCKING and not settings.SHOP_TASKS:
        import_module("config.legacy.restocking")
