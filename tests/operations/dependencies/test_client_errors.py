"""Which errors of Python's own clients are temporary. ``test_real_clients`` has the others."""

import errno
import smtplib
import socket

import pytest

from operations.dependencies.client_errors import meaning_of


@pytest.mark.parametrize(
    ("error", "meaning"),
    [
        (ConnectionResetError(), "outage"),
        (socket.gaierror(), "outage"),
        (OSError(errno.EHOSTUNREACH, "No route to host"), "outage"),
        (smtplib.SMTPDataError(451, "Try later"), "outage"),
        (smtplib.SMTPRecipientsRefused({"ada@example.com": (450, b"Greylisted")}), "outage"),
        (smtplib.SMTPRecipientsRefused({"ada@example.com": (550, b"Unknown")}), "unknown"),
        (smtplib.SMTPServerDisconnected(), "unknown"),  # the email may have arrived
        (FileNotFoundError(), "unknown"),
        (ExceptionGroup("", [TimeoutError(), ExceptionGroup("", [TimeoutError()])]), "outage"),
        (ExceptionGroup("", [TimeoutError(), KeyError()]), "unknown"),
    ],
    ids=repr,
)
def test_the_meaning_of_an_error(error, meaning):
    assert meaning_of(error) == meaning
