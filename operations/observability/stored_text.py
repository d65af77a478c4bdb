"""Makes arbitrary text safe to store in PostgreSQL, and has the limits on its length."""

#: The most characters that are stored of an error message, and of a traceback.
MESSAGE_LIMIT = 2_000
TRACEBACK_LIMIT = 20_000
#: Characters that are kept of each text in a log line or an error report, and of
#: ``Refused.detail``.
TEXT_LIMIT = 20_000
#: Characters that are kept of a retried attempt's traceback. The limit is lower, since an outage
#: causes many retries.
RETRY_TRACEBACK_LIMIT = 4_000


def storable(text: str) -> str:
    """Escape NUL and lone surrogates, which PostgreSQL rejects."""
    return text.replace("\x00", "\\x00").encode("utf-8", "backslashreplace").decode()


def text_of(value: object) -> str:
    """Return ``str(value)``, or a placeholder if the value's ``__str__`` raises an error."""
    try:
        return str(value)
    except Exception:  # noqa: BLE001  (the project's code)
        return f"<str() of {type(value).__qualname__} failed>"
