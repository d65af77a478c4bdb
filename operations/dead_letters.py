"""Lets application code record a dead letter."""

from operations.operators.dead_letters import drift

__all__ = ["drift"]
