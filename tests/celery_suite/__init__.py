"""Celery's own integration tests, on plain Celery and with ``make_durable``: ``make test-celery``.

The tests come from Celery's source package, and are not changed. ``fixtures`` points them at the
lab's servers and at an outside worker, whose application is ``application``.
"""
