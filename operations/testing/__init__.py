"""Run operations in a test, without a broker, Redis or a worker.

Everything happens on the test's own database connection, so it works inside ``TestCase`` and with
pytest-django's ``db`` fixture.

``helpers`` defines these names. ``faults`` is ``pytest --sekali-faults``, which is imported before
Django is set up.
"""

from typing import TYPE_CHECKING

from sekali import lazy

if TYPE_CHECKING:
    from operations.testing.helpers import (
        drain,
        enqueued,
        resend_requests,
        scheduled,
        stored_calls,
        tick,
    )
else:
    __getattr__ = lazy.exports(__name__, "helpers")

__all__ = ["drain", "enqueued", "resend_requests", "scheduled", "stored_calls", "tick"]
