"""What only a deployment without ``SHOP_TASKS=all`` needs. A new project can skip this package.

With ``SHOP_TASKS=1``, an operation verifies reviews. Without the variable, the sync and Stripe's
event are operations too, ``celery -A config worker`` runs all operations, and the restock belongs
to a second Celery application.
"""

from importlib import import_module

from django.conf import settings


def declare_jobs() -> None:
    """Declare the operations even with ``SHOP_TASKS``, so that their stored calls can finish."""
    import_module("config.legacy.operations")
    if settings.RESTOCKING and not settings.SHOP_TASKS:
        import_module("config.legacy.restocking")


def adapt_views() -> None:
    """Let the shop's views start the operations that this deployment still uses."""
    if settings.SHOP_TASKS == "all":
        return
    from config.legacy import views  # noqa: PLC0415  (it needs the models)

    views.use_operation_for_reviews()
    if not settings.SHOP_TASKS:
        views.use_no_tasks()
