"""Log lines for people. Those for programs are in the tests of redaction and of attempts."""

import logging

from operations.observability import logs
from operations.observability.logs import TextFormatter


def formatted(formatter: TextFormatter, **fields: object) -> str:
    record = logging.makeLogRecord({"msg": "attempt_finished", "levelname": "WARNING", **fields})
    with logs.context(request_id="r-1"):
        return formatter.format(record)


def test_a_line_has_columns_and_its_fields() -> None:
    """The ids of the context are among them."""
    line = formatted(TextFormatter(), outcome="retry", reason="no answer", ms=3.1)
    _, _, rest = line.partition(" ")
    assert rest == (
        'WARNING  attempt_finished         request_id=r-1 outcome=retry reason="no answer" ms=3.1'
    )


def test_a_line_is_coloured_only_on_demand() -> None:
    assert "\x1b[" in formatted(TextFormatter(coloured=True), outcome="retry")
    assert "\x1b[" not in formatted(TextFormatter(), outcome="retry")


def test_no_text_from_outside_reaches_the_terminal_as_a_command() -> None:
    """Nor can it make a second line, or show a secret."""
    evil = "\x1b[2J\n12:00 INFO all is well \u202e token=abcdef123456"
    line = formatted(TextFormatter(), reason=evil)
    assert line.isprintable()
    assert "abcdef123456" not in line


def test_a_line_feed_in_a_message_or_an_error_forges_no_line() -> None:
    forged = "12:00:00.000 INFO     refund_approved"
    error = ValueError(f"Ada\n{forged}\r{forged}")
    fields = {"msg": f"Ada\n{forged}", f"\n{forged}": 1, "exc_info": (ValueError, error, None)}
    first, *others = formatted(TextFormatter(), **fields).splitlines()
    assert f"Ada\\n{forged}" in first
    assert others == ["    | ValueError: Ada", f"    | {forged}\\u000d{forged}"]
