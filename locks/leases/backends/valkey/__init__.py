"""Leases on a Valkey or Redis server: one server, or a primary with replicas, but no cluster.

Start with ``backend``.
"""
