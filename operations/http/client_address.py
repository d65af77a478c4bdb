"""The address of the client, also behind proxies."""

import re

from django.http import HttpRequest

from sekali.conf import conf

#: Matches an address with the port that some proxies add. The port is dropped, since it differs for
#: each connection.
_WITH_PORT = re.compile(r"\[(?P<v6>[^\]]+)\](?::[0-9]+)?|(?P<v4>[0-9.]+):[0-9]+")


def client_address(request: HttpRequest) -> str:
    """Return the client's IP address, trusting ``SEKALI_PROXIES`` proxies before this server.

    Each proxy appends its caller's address to ``X-Forwarded-For``. Entries before those of the
    trusted proxies are ignored, since the client can forge them. The fallback is ``REMOTE_ADDR``.
    """
    proxies = conf.SEKALI_PROXIES
    named = [part.strip() for part in request.META.get("HTTP_X_FORWARDED_FOR", "").split(",")]
    if proxies and len(named) >= proxies and named[-proxies]:
        match = _WITH_PORT.fullmatch(named[-proxies])
        return str((match["v6"] or match["v4"]) if match else named[-proxies])[:100]
    return str(request.META.get("REMOTE_ADDR", ""))
