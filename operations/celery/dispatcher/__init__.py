"""What runs in the dispatcher: it sends calls that have waited, and reports unseen endings."""

from operations.dispatch import duties

duties.add("operations.celery.dispatcher.dispatching.step")
