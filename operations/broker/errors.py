"""The error of a broker. Catching it needs none of the code that talks to one."""


class BrokerUnavailable(Exception):
    """The broker did not answer in time. It may have received the messages all the same."""
