"""Clients without a Django user send the same idempotency key and the same body."""

from uuid import uuid4

from tests.differential.twins.harm import harm_of


def resend(site):
    return _send(site, "/export", "north.1", "north.1")


def resend_with_refreshed_token(site):
    return _send(site, "/export", "north.1", "north.2")


def two_clients(site):
    return _send(site, "/export", "north.1", "south.1")


def two_clients_and_refreshed_token_with_scope(site):
    return _send(site, "/export_for_client", "north.1", "south.1", "north.2")


def _send(site, path, *tokens):
    key, clients = str(uuid4()), [token.partition(".")[0] for token in tokens]
    for client, token in zip(clients, tokens, strict=True):
        headers = {"Idempotency-Key": key, "Authorization": f"Bearer {token}"}
        response = site.post(path, json={}, headers=headers)
        # Another client's response is no harm to count, because no exception could excuse it.
        assert response.status_code == 409 or response.json() == {"client": client}
    return harm_of(site, wanted=set(clients), happened=site.world.noted("export"))
