"""The dispatcher audits caches in every project, also in one that has no Redis."""

from unittest import mock

import pytest

from locks.cache import consistency_audit
from locks.cache.definition import definitions

pytestmark = pytest.mark.slow


def test_the_audit_asks_no_server_if_nothing_is_cached():
    with (
        mock.patch.dict(definitions, clear=True),
        mock.patch.object(consistency_audit, "CacheServer") as server,
    ):
        found = consistency_audit.audit()
        assert (found.compared, found.mismatched) == ({}, {})
    server.assert_not_called()
