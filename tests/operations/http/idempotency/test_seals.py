"""Sealed fingerprints, for ``@idempotent`` and for a task's endpoint."""

from contextlib import nullcontext
from unittest import mock

import pytest
from django.contrib.auth.models import User

from operations.api import SubmitView
from operations.definitions import seals
from operations.models import IdempotencyRecord, Operation, StoredResponse
from tests.lab.idempotent_site import is_replay

pytestmark = pytest.mark.slow


@pytest.fixture(params=["view", "endpoint"])
def rows(request, site, durable_app):
    """Serve one of the two, and return the table of its fingerprints."""
    if request.param == "view":
        site.serve()
        return StoredResponse.objects

    @durable_app.task(shared=False)
    def set_pin(pin: int, card: int = 1): ...

    site.route(SubmitView.as_view(kind=set_pin))
    return IdempotencyRecord.objects


def storing(*, is_sealed):
    """Unless ``is_sealed``, store plain fingerprints, as a database of 0.17.0 may have them."""
    return (
        nullcontext()
        if is_sealed
        else mock.patch.object(seals, "seal", lambda *parts: "".join(parts))
    )


def outcomes(site, *pins):
    responses = (site.send(f'{{"pin": {pin}}}') for pin in pins)
    return ["repeat" if is_replay(each) else each.status_code // 100 for each in responses]


@pytest.mark.parametrize("is_sealed", [False, True])
def test_equal_requests_have_equal_fingerprints_only_without_a_seal(site, rows, is_sealed):
    with storing(is_sealed=is_sealed):
        for user in (site.user, User.objects.create()):
            site.send('{"pin": 4711}', user=user)
    stored = set(rows.values_list("fingerprint", flat=True))
    assert [seals.is_sealed(each) for each in stored] == ([True, True] if is_sealed else [False])


@pytest.mark.parametrize("is_sealed", [False, True])
def test_both_forms_are_always_read(site, rows, is_sealed):
    with storing(is_sealed=is_sealed):
        assert outcomes(site, 4711) == [2]
    assert outcomes(site, 4711, 4711.0, 1234) == ["repeat", "repeat", 4]


@pytest.mark.quick
def test_a_new_secret_refuses_no_repeat(site, rows, settings, caplog):
    old = settings.SECRET_KEY
    outcomes(site, 4711)
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "new", [old]
    assert outcomes(site, 4711, 1234) == ["repeat", 4]
    assert "fingerprint_not_compared" not in caplog.text
    settings.SECRET_KEY_FALLBACKS = []
    # A view's response is encrypted with the lost secret, so its duplicates get 409.
    assert outcomes(site, 4711, 1234) == [4 if rows.model is StoredResponse else "repeat"] * 2
    assert rows.count() == 1
    assert "fingerprint_not_compared" in caplog.text


def test_without_the_secret_a_view_still_compares_the_path(site, settings):
    site.serve()
    site.send()
    settings.SECRET_KEY = "new"
    assert site.send(path="/other").status_code == 422


@pytest.mark.parametrize("rows", ["endpoint"], indirect=True)
def test_a_sealed_endpoint_still_knows_a_default_that_is_spelled_out(site, rows):
    site.send('{"pin": 4711}')
    assert is_replay(site.send('{"pin": 4711, "card": 1}'))
    assert Operation.objects.count() == 1
