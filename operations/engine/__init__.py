"""The engine of ``@operation``. To follow a Celery task, you need nothing from this package.

This is the life of one call:

1. ``decorator`` is ``@operation``, and ``definitions`` reads and checks its options.
2. ``enqueueing`` stores the call, and ``broker`` sends a *wake-up* after the commit.
3. In a worker, ``pulling`` receives that message, and claims calls with the SQL in ``store``.
4. ``attempts`` runs the handler.

The core reaches this package in three ways: through ``calling.broker.waking``, through the methods
of a ``Kind``, and through the bootsteps that ``celery.application`` names.
"""
