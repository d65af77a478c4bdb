"""Renews a worker's claims in the table of heartbeats, without writing to the calls' own rows.

A renewal counts from ``clock_timestamp()``, because its statement may have waited for a migration.
"""

import uuid
from collections.abc import Mapping, Sequence

from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.database import array, execute, fetch_all
from operations.store.shared_sql import CLAIM_IS_HELD
from sekali.conf import conf

_IS_HELD = CLAIM_IS_HELD % {"id": "operation", "epoch": "token", "claimed_by": "holder"}

#: Renews the claims that are still held. ``LIMIT`` keeps the planner on the primary key.
RENEW = f"""
INSERT INTO operations_heartbeat (operation, claimed_by, expires_at)
SELECT DISTINCT ON (id) id, claimed_by, (SELECT clock_timestamp()) + %(ttl)s * interval '1 second'
FROM unnest(%(ids)s::uuid[], %(epochs)s::bigint[], %(holders)s::text[])
        AS claim(operation, token, holder),
    LATERAL (SELECT id, claimed_by FROM operations_operation WHERE {_IS_HELD} LIMIT 1) AS held
ON CONFLICT (operation) DO UPDATE
SET claimed_by = excluded.claimed_by, expires_at = excluded.expires_at
RETURNING claimed_by
"""


def renew_all(claims: Sequence[ClaimedRow]) -> set[str]:
    """Renew claims for ``SEKALI_CLAIM_TTL``. Return the ``claimed_by`` of those still held."""
    parameters = {
        "ids": [claim.id for claim in claims],
        "epochs": [claim.epoch for claim in claims],
        "holders": [claim.claimed_by for claim in claims],
        "ttl": conf.SEKALI_CLAIM_TTL,
    }
    return {row["claimed_by"] for row in fetch_all(RENEW, parameters, indexed=True)}


_RENEW_BY_HOLDER = """
INSERT INTO operations_heartbeat (operation, claimed_by, expires_at)
SELECT id, claimed_by, clock_timestamp() + %(ttl)s * interval '1 second'
FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[]) AND (claimed_by = ANY(%(holders)s::text[])) IS TRUE
ON CONFLICT (operation) DO UPDATE
SET claimed_by = excluded.claimed_by, expires_at = excluded.expires_at
"""


def renew_by_holder(holders: Mapping[str, uuid.UUID]) -> None:
    """Renew the claims that a worker's child processes may have made, by ``claimed_by`` alone.

    The worker's main process does not know the epochs of those claims.

    :param holders: maps each ``claimed_by`` to the id of its call
    """
    claims = {"ids": array(holders.values()), "holders": array(holders)}
    execute(_RENEW_BY_HOLDER, claims | {"ttl": conf.SEKALI_CLAIM_TTL})
