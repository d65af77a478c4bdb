"""A huge message is cut before the patterns read it, and the cut gives no secret away."""

import logging

import pytest

from operations import Refused, operation, testing
from operations.models import DeadLetter, Operation
from operations.observability import logs, redaction, secret_patterns
from operations.observability.redaction import redact

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

HUGE = "token 1 4 password " * 500_000


@pytest.fixture
def searched(monkeypatch):
    """The length of each text that the patterns have read."""
    lengths, search = [], secret_patterns.places_in
    monkeypatch.setattr(
        secret_patterns, "places_in", lambda text: lengths.append(len(text)) or search(text)
    )
    return lengths


@pytest.mark.parametrize("raised", [ValueError, Refused])
def test_an_attempt_reads_only_the_start_of_a_huge_error(db, searched, raised):
    @operation("t.huge", max_retries=0)
    def huge():
        logging.getLogger("shop").warning("got %s", HUGE, extra={"body": [HUGE]})
        try:
            raise KeyError(HUGE)
        except KeyError as error:
            raise (Refused("no", HUGE) if raised is Refused else raised(HUGE)) from error

    handle = huge.enqueue()
    testing.drain(raise_errors=False)
    assert sum(searched) < 500_000
    if raised is Refused:
        assert (
            Operation.objects.get(pk=handle.id)
            .error["detail"]
            .endswith("[cut; 9,500,000 characters in all]")
        )
    else:
        letter = DeadLetter.objects.get()
        assert letter.message.startswith("token 1 4")
        assert all(part in letter.traceback for part in ("in huge", "KeyError", "ValueError: tok"))


@pytest.mark.parametrize("formatter", [logs.JSONFormatter, logs.TextFormatter])
def test_so_does_a_log_line(searched, formatter):
    error = ValueError(HUGE)
    fields = {"msg": HUGE, "body": {"text": HUGE}, "exc_info": (ValueError, error, None)}
    assert len(formatter().format(logging.makeLogRecord(fields))) < 50_000
    assert sum(searched) < 100_000


@pytest.mark.parametrize("secret", ['password="QQQQ QQQQ"', "a://b:QQQQQQQQ@c", "Q Q" * 2_000])
def test_no_part_of_a_secret_stays_at_the_cut(secret):
    with redaction.hiding(["Q Q" * 2_000]):
        for before in (*range(80, 105), *range(1_080, 1_105)):
            assert "Q" not in redact(f"{'.' * before} {secret} {'.' * 3_000}", 100)


@pytest.mark.parametrize(
    "id", ["abcdefab-cdef-abcd-4242-424242424242", "ab4242424242424242" + "c" * 46]
)
def test_a_part_of_an_id_is_no_card_number(id):
    assert redact(f"4242424242424242 and 7 {id}") == f"[hidden] and 7 {id}"


def test_a_long_hidden_value_does_not_push_the_reason_beyond_the_cut():
    with redaction.hiding([letter := "Dear Jane, " * 500]):
        assert redact(f"<{letter}> is too long", 100) == "<[hidden]> is too long"
