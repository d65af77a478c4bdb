"""Restocking from the supplier: an ordinary Celery task behind an endpoint.

It needs a worker of its own, ``celery -A inventory.restocking worker``. So this app is installed
only where the setting ``RESTOCKING`` says that there is one.
"""
