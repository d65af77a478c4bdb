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


def text_of(value: object) -> str:
    """Like ``str()``, but an exception whose own ``__str__`` fails still has a text."""
    try:
        return str(value)
    except Exception:  # noqa: BLE001  (the project's code)
        return f"<str() of {type(value).__qualname__} failed>"
