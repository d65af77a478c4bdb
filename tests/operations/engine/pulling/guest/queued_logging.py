"""Settings that start a ``QueueListener``, and leave ``disable_existing_loggers`` on."""

import logging.handlers
import os

from django.utils.module_loading import import_string

from tests.operations.engine.pulling.guest.settings import *

_records = import_string(os.environ["GUEST_QUEUE"])()
_output = logging.StreamHandler()
_output.setFormatter(logging.Formatter("listener: %(message)s"))
logging.handlers.QueueListener(_records, _output).start()

LOGGING = {
    "version": 1,
    "handlers": {"queue": {"()": lambda: logging.handlers.QueueHandler(_records)}},
    "root": {"handlers": ["queue"], "level": "INFO"},
    "loggers": {"celery": {}},
}
