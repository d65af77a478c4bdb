import pytest

from operations.operators.diagnostics.figures.event_text import in_words

pytestmark = pytest.mark.slow


def test_an_event_reads_as_sentences():
    began = {"epoch": 1, "worker": "celery@app-1/4711.1700000000.5#0a1b2c3d"}
    assert in_words("attempt began", began) == "attempt began on celery@app-1 (process 4711)"
    lost = {"epoch": 1, "seconds": 41.642, "category": "worker_lost", "error": "WorkerLost"}
    lost |= {"message": "The worker stopped.", "dependency": "", "next_attempt_after": 5.0}
    assert in_words("attempt ended: lost", lost) == (
        "attempt ended: lost after 42 s. WorkerLost: The worker stopped. "
        "The next attempt was due 5 s later"
    )
    now = {"attempts": 1, "deferrals": 0, "error": {"title": "Refused", "code": "sold_out"}}
    assert in_words("now failed", now) == "now failed. sold_out. Attempts: 1"
