"""Kills a process right before one of its calls to other servers.

Nothing leaves a process except through a socket of Python or, to PostgreSQL, through psycopg. So
every call is found here, whichever library makes it.
"""

import os
import signal
import socket
from collections.abc import Callable
from itertools import count
from typing import Any

import psycopg
from django.db import connection
from psycopg.pq import TransactionStatus


def dies_before(number: int, work: Callable[[], object]) -> bool:
    """Do the work in a fork of this process, which dies right before its call of this number.

    :param number: 1 is the first call. A statement is a call, and so is a COMMIT. A call right
        after a statement in an open transaction does not count: PostgreSQL undoes that statement,
        so the death would leave the same as one before it
    :returns: False if the work made fewer calls, and is done
    """
    child = os.fork()
    if child == 0:
        try:
            _of_parent.append(connection.connection)  # to delete it would close it
            connection.connection = None
            _die_before(number)
            work()
            os._exit(0)
        finally:
            os._exit(1)
    _, status = os.waitpid(child, 0)
    code = os.waitstatus_to_exitcode(status)
    assert code in {0, -signal.SIGKILL}, f"the work failed before call {number}"
    return code != 0


_of_parent: list[Any] = []


def _die_before(number: int) -> None:
    calls, last_call_lasts = count(1), True

    def counted(call: Callable[..., Any]) -> Callable[..., Any]:
        def made(through: Any, *args: Any, **kwargs: Any) -> Any:
            nonlocal last_call_lasts
            if last_call_lasts and next(calls) == number:
                os.kill(os.getpid(), signal.SIGKILL)
            try:
                return call(through, *args, **kwargs)
            finally:
                last_call_lasts = (
                    isinstance(through, socket.socket)
                    or through.pgconn.transaction_status != TransactionStatus.INTRANS
                )

        return made

    for owner, name in (
        (psycopg.Connection, "wait"),
        (socket.socket, "send"),
        (socket.socket, "sendall"),
        (socket.socket, "sendmsg"),
        (socket.socket, "sendto"),
    ):
        setattr(owner, name, counted(getattr(owner, name)))
