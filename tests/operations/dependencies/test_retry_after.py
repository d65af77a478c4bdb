"""Reading the header ``Retry-After``."""

import pytest

from operations.formats.retry_after import seconds_of


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        (None, 0),
        ("", 0),
        (" 12 ", 12),
        ("0", 0),
        ("1.5", 1.5),
        ("3600.1", 3600),
        ("soon", 0),
        ("-5", 0),
        ("+5", 0),
        ("1e3", 0),
        ("nan", 0),
        ("inf", 0),
        ("Infinity", 0),
        ("1_0", 0),
        ("٣", 0),
        ("9" * 20, 3600),
        ("9" * 5000, 0),
        ("Sun, 06 Nov 1994 08:49:37 GMT", 0),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 0),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 3600),
        ("Fri, 31 Dec 9999 23:59:59 -2300", 3600),
        ("Fri, 31 Feb 2026 25:61:61 GMT", 0),
        ("Mon, 01 Jan 0001 00:00:00 +2300", 0),
        ("5, 10", 0),
    ],
)
def test_retry_after_is_read_strictly(header: str | None, seconds: float) -> None:
    """Anything unclear counts as 0, and an hour is the longest wait."""
    assert seconds_of(header) == seconds
