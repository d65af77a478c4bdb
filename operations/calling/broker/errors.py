"""Defines ``BrokerUnavailable`` on its own, so that catching it imports no broker client."""


class BrokerUnavailable(Exception):
    """The broker did not answer in time. It may have received the messages all the same."""
