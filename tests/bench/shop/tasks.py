"""Sekali looks for durable tasks in this module, before the shop's own ``ready()`` runs."""

from tests.bench.shop import tool

tool()
