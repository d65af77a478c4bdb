"""An argument may be nested 200 levels deep."""

import json

import pytest
from kombu.exceptions import EncodeError

from operations.formats import nesting
from operations.models import Operation
from tests.contract import feature

pytestmark = pytest.mark.slow

FEATURE = "Arguments may be nested 200 levels deep"


def nested(levels):
    return json.loads(
        '[{"a":' * (levels // 2) + ("[]" if levels % 2 else "1") + "}]" * (levels // 2)
    )


@pytest.fixture
def handle(jobs):
    @jobs.declare()
    def handle(event):
        assert event == nested(200)

    return handle


@feature(FEATURE)
@pytest.mark.quick
def test_a_deeper_argument_is_refused(jobs, handle):
    for levels in 201, 600:
        with pytest.raises(EncodeError if jobs.is_task else ValueError, match="nested"):
            jobs.call(handle, event=nested(levels))
    assert not Operation.objects.exists()
    assert jobs.attempt(jobs.call(handle, nested(200))).state == "done"


@feature(FEATURE)
def test_the_admin_shows_a_call_whatever_its_depth(jobs, handle, admin_client, monkeypatch):
    rows = [jobs.call(handle, nested(200))]
    with monkeypatch.context() as without_limit:
        without_limit.setattr(nesting, "is_too_deep", lambda *_: False)
        rows += [jobs.call(handle, nested(levels)) for levels in (260, *[600, 850] * jobs.is_task)]
    for page in "", *(f"{row.pk}/change/" for row in rows):
        assert admin_client.get(f"/admin/operations/operation/{page}").status_code == 200
