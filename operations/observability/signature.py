"""The signature of a failure: the same for all failures with the same cause."""

import hashlib
import re
import traceback
from collections.abc import Iterator
from types import TracebackType

from django.conf import settings

from operations.observability.redaction import redact
from operations.observability.stored_text import storable, text_of
from sekali.error_causes import causes_of

# Parts of a message that differ between failures of one cause. The first alternative that matches
# counts. ``keep`` matches numbers that tell causes apart, such as a status.
_CHANGING = re.compile(
    r"""
      (?P<keep> \b(?:status|http(?:/\d(?:\.\d)?)?|errno|sqlstate|code|error)\b
          [\s:=#(\[]{0,3} \d\w{1,4}\b
        | (?:(?<=:\s)|^) [1-5]\d\d (?=:\s)
        | \bHTTP/\d(?:\.\d)?\b )
    | (?P<path> (?<![\w:/.]) /(?:[\w.@%+-]+/)+ )
    | (?P<uuid> \b[0-9a-f]{8}-?(?:[0-9a-f]{4}-?){3}[0-9a-f]{12}\b )
    | (?P<address> \b0x[0-9a-f]+\b )
    | (?P<time> \b\d{4}-\d\d-\d\d(?:[T\s]\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?(?:Z|[+-]\d\d:?\d\d)?)? )
    | (?P<email> (?<![\w.+-])[\w.+-]{1,64}@[\w-]+(?:\.[\w-]+)+ )
    | (?P<ip> \b(?:\d{1,3}\.){3}\d{1,3}\b | \[?(?:[0-9a-f]{0,4}:){2,7}[0-9a-f]{1,4}\]? (?![\w.]) )
    | (?P<named> \b[a-z]{2,8}_(?=[a-z]*\d|\d*[a-z]*[A-Z])[0-9A-Za-z]{6,}\b )
    | (?P<id> \b(?=[a-z]*\d)(?=\d*[a-z])[0-9a-z]{8,}\b )
    | (?P<hex> \b[0-9a-f]{16,}\b )
    | (?P<n> \d+(?:[.:,]\d+)* )
    """,
    re.IGNORECASE | re.VERBOSE,
)
_NUMBER = re.compile(r"\d\w*")
# Matches values that a signature ignores: the repr() of a string, and the values in PostgreSQL's
# "Key (name)=(value)".
_VALUE = re.compile(r"(?<!\w)b?'(?:[^'\\]|\\.)*'|(?<=\)=)\(.*\)")
_BLANK = re.compile(r"(?:\\r|\\n|\s)+")


def normalised(message: str) -> str:
    """Return the message with placeholders, such as ``<n>``, for ids, numbers and addresses.

    Statuses and error codes stay, since they tell causes apart.
    """
    return _CHANGING.sub(_placeholder, _BLANK.sub(" ", message[:2_000])).strip()[:500]


def _placeholder(match: re.Match[str]) -> str:
    match match.lastgroup:
        case "keep":
            return match[0]
        case "named":
            return match[0].partition("_")[0] + "_<id>"
        case name:
            return f"<{name}>"


def signature(category: str, error_type: str, message: str, frame: str) -> str:
    """Compute the signature of a failure.

    :param frame: where the error was raised, see :func:`innermost_own_frame`
    :returns: SHA-256 of all four, in hexadecimal digits
    """
    text = "\n".join((category, error_type, normalised(message), frame))
    return hashlib.sha256(text.encode()).hexdigest()


def signature_of(category: str, error: BaseException, dependency: str = "") -> str:
    """Compute the signature of an exception from its root cause.

    The signature therefore stays the same if the error is wrapped once more (``raise X from Y``).
    The wrappers contribute their statuses and error codes, which the root cause may lack.
    """
    causes = list(causes_of(error))
    texts = [redact(text_of(cause), 4_000) for cause in causes]
    codes = {code for text in texts for code in _codes(text)}
    traces = (cause.__traceback__ for cause in reversed(causes))
    trace = next(filter(innermost_own_frame, traces), None)
    text = storable(texts[-1])[:2_000]
    message = "<key>" if isinstance(causes[-1], KeyError) else _VALUE.sub("<value>", text)
    # If a value was removed from the message, add the source line. Only that line then tells a
    # KeyError in row["sku"] from one in row["quantity"].
    line = _innermost(trace)[1] if message != text else ""
    place = " ".join(filter(None, (innermost_own_frame(trace), line, dependency, *sorted(codes))))
    return signature(category, type(causes[-1]).__qualname__, message, place)


def _codes(text: str) -> Iterator[str]:
    """Yield the statuses and error codes in a message, such as "503" for "status 503"."""
    for match in _CHANGING.finditer(text[:2_000]):
        if match.lastgroup == "keep":
            yield _NUMBER.findall(match[0])[-1]


def innermost_own_frame(trace: TracebackType | None) -> str:
    """Return ``file:function`` of the innermost frame in the project's code, or an empty string."""
    return _innermost(trace)[0]


def _innermost(trace: TracebackType | None) -> tuple[str, str]:
    root = str(getattr(settings, "BASE_DIR", ""))
    for frame in reversed(traceback.extract_tb(trace)):
        if frame.filename.startswith(root) and "site-packages" not in frame.filename:
            return f"{frame.filename[len(root) :].lstrip('/')}:{frame.name}", frame.line or ""
    return "", ""
