"""Lets redis-py close the socket of a connection that the garbage collector takes.

The collector finalizes the objects of a cycle in no fixed order. If the socket came before its
connection, its ``ResourceWarning`` would fail whichever test was running at that moment.
"""

from weakref import WeakKeyDictionary

from redis.connection import Connection

_sockets = WeakKeyDictionary()
_connect = Connection._connect


def _connect_and_hold(connection):
    _sockets[connection] = socket = _connect(connection)
    return socket


def pytest_configure():
    Connection._connect = _connect_and_hold
