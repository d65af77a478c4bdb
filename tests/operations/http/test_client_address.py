"""The address of the client."""

import pytest
from django.test import RequestFactory
from pytest_django import Settings

from operations.http.client_address import client_address

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("proxies", "forwarded", "address"),
    [
        (0, None, "10.0.0.9"),
        (0, "1.1.1.1", "10.0.0.9"),
        (1, None, "10.0.0.9"),
        (1, "7.7.7.7", "7.7.7.7"),
        (1, "1.1.1.1, 7.7.7.7", "7.7.7.7"),
        (2, "1.1.1.1, 7.7.7.7,10.0.0.1", "7.7.7.7"),
        (2, "7.7.7.7", "10.0.0.9"),
        (1, "7.7.7.7:51234", "7.7.7.7"),
        (1, "2001:db8::1", "2001:db8::1"),
        (1, "[2001:db8::1]:51234", "2001:db8::1"),
        (1, "unknown", "unknown"),
    ],
)
def test_only_our_own_proxies_are_believed(
    settings: Settings, proxies: int, forwarded: str | None, address: str
) -> None:
    """A client may send the header, too."""
    settings.SEKALI_PROXIES = proxies
    headers = {} if forwarded is None else {"X-Forwarded-For": forwarded}
    request = RequestFactory().get("/", headers=headers, REMOTE_ADDR="10.0.0.9")
    assert client_address(request) == address
