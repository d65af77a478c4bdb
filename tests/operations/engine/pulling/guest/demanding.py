"""A large project that disables existing loggers, imports Sekali early, and traces queries."""

import json
import sys

import sentry_sdk

from operations.celery import task_options  # noqa: F401
from tests.operations.engine.pulling.guest.settings import *

LOGGING = {
    "version": 1,
    "disable_existing_loggers": True,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "INFO"},
}

_ballast = b"x" * (420 << 20)


class _Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            for span in item.payload.json["items"] if item.type == "span" else ():
                if span["is_segment"]:
                    sys.stderr.write(f"trace: {json.dumps(span['name'])}\n")


sentry_sdk.init("http://unused@sentry.invalid/1", transport=_Transport, traces_sample_rate=1)
