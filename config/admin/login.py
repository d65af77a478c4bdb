"""How django-axes tells clients and accounts apart when it counts failed logins."""

import ipaddress
from typing import Any

from django.http import HttpRequest

from operations.http.client_address import client_address


def network_of(request: HttpRequest) -> str | None:
    """The client's IPv4 address, or the half of its IPv6 address that it cannot choose."""
    try:
        address = ipaddress.ip_address(client_address(request))
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    return str(address.ipv4_mapped or ipaddress.IPv6Address(int(address) >> 64 << 64))


def account_of(_request: HttpRequest, credentials: dict[str, Any] | None) -> str:
    """The name that was typed, in any case."""
    return str((credentials or {}).get("username", "")).casefold()
