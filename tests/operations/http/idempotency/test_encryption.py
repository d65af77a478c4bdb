"""Each response is stored encrypted, and a row with a plain response still opens."""

import pytest
from rest_framework.response import Response

from operations.models import StoredResponse
from tests.lab.idempotent_site import code_of, is_replay, save, saved

pytestmark = pytest.mark.slow

TOKEN = "shown-only-once"


@pytest.fixture(autouse=True)
def _issued(site):
    site.serve(lambda _: save() and Response([TOKEN], 201, headers={"Location": f"/{TOKEN}"}))
    site.send()


@pytest.mark.quick
def test_a_duplicate_gets_what_the_row_does_not_show(site):
    repeat = site.send()
    assert (repeat.json(), repeat["Location"], saved()) == ([TOKEN], f"/{TOKEN}", 1)
    row = StoredResponse.objects.values().get()
    columns = [bytes(each) if isinstance(each, memoryview) else each for each in row.values()]
    assert TOKEN not in repr(columns)


def test_a_row_with_a_plain_response_opens(site):
    StoredResponse.objects.update(encrypted=None, body=b"plain", headers=[["Location", "/7"]])
    repeat = site.send()
    assert (repeat.status_code, repeat.text, repeat["Location"]) == (201, "plain", "/7")


def test_a_new_secret_needs_the_old_one_as_a_fallback(site, settings):
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "new", [settings.SECRET_KEY]
    assert is_replay(site.send())
    settings.SECRET_KEY_FALLBACKS = []
    assert (code_of(site.send()), saved()) == ((409, "response_not_stored"), 1)
