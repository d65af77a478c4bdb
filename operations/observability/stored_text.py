"""Text from outside in the form in which PostgreSQL can store it."""

#: Characters that are kept of an error message, and of a traceback.
MESSAGE_LIMIT = 2_000
TRACEBACK_LIMIT = 20_000
#: Of each text in a log line or a report, and of the detail of a refusal.
TEXT_LIMIT = 20_000
#: Of an attempt that is retried. An outage makes many of these.
RETRY_TRACEBACK_LIMIT = 4_000


def storable(text: str) -> str:
    """Escape NUL and lone surrogates, which PostgreSQL refuses."""
    return text.replace("\x00", "\\x00").encode("utf-8", "backslashreplace").decode()
