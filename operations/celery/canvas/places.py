"""Moved to ``tasks.places``."""

from operations.celery.tasks.places import is_unsent_body, key_of_body, place_of

__all__ = ["is_unsent_body", "key_of_body", "place_of"]
