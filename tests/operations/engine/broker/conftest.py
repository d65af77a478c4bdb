"""Runs the same tests on Redis and on RabbitMQ."""

import pytest

from tests.lab.brokers import platform, rabbit_server

__all__ = ["platform", "rabbit_server"]


@pytest.fixture(autouse=True)
def _lost_messages_are_noticed_early(early_resend):
    """These tests are about what happens to messages."""
