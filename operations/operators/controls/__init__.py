"""Operators' decisions about services, leases and requests, and what those decisions need.

- ``breakers`` closes a circuit breaker.
- ``unknown_outcomes`` frees or checks a request that did not succeed, and ``request_audit`` finds
  the audit entries about such requests.
- ``forced_releases`` adds released leases to the audit trail.
- ``needed_servers`` says which servers the project needs.
- ``users`` and ``interval_field`` read what operators type.

Pauses and quotas are in ``operations.store.controls``, because callers and workers obey them.
"""
