"""Recognizes a text that identifies a person, in each form in which Sekali may have stored it."""

import base64
import html
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from operations.operators.erasure import own_structure

#: The minimum length of a text to search for. A shorter one would match many people's data.
SHORTEST = 6
#: What replaces a value that has the text.
ERASED = "(erased)"

# Matches a text only as a whole word. A dot, a hyphen or a plus between letters continues a word,
# so ``ann@example.com`` doesn't match in ``jo.ann@example.com.au``.
_WORD = r"(?<!\w)(?<!\w[.+-])(?:{})(?!\w)(?![.-]\w)"
#: Matches an escape sequence of JSON or ``repr()``, with any number of backslashes, since each
#: further encoding doubles them.
_ESCAPE = re.compile(r"\\+(?:u([0-9a-fA-F]{4})|[nrt]|x[0-9a-f]{2}|(.))")
_BASE64 = re.compile(r"[A-Za-z0-9+/]{8,}={0,2}")


class PersonalText:
    """The texts to search for. Each matches a whole value or word, ignoring case.

    :raises ValueError: a text is too short. The message doesn't quote the text
    """

    def __init__(self, texts: Iterable[str]) -> None:
        stripped = [text.strip() for text in texts]
        if not stripped or min(map(len, stripped)) < SHORTEST:
            raise ValueError(f"A text must have at least {SHORTEST} characters.")
        #: Each text's sequences of ASCII letters and digits, which no encoding but Base64 changes.
        self.plain_parts = [re.findall("[A-Za-z0-9]+", text) for text in stripped]
        self._anywhere = re.compile(_choices(stripped), re.IGNORECASE)
        self._word = re.compile(_WORD.format(_choices(stripped)), re.IGNORECASE)
        # The search usually skips Sekali's own parts of a row, such as the names of options, where
        # an ordinary word could match by chance. A text with ``@`` or ``"`` can't match by chance,
        # so the search for such a text covers the whole value.
        distinct = [text for text in stripped if re.search('[@"]', text)]
        self._distinct = distinct and re.compile(_WORD.format(_choices(distinct)), re.IGNORECASE)

    def is_in(self, value: Any) -> bool:
        """Return whether a column's value contains one of the texts as a whole value or word."""
        return any(map(self._word.search, _readings(value))) or self.is_distinctly_in(value)

    def is_distinctly_in(self, value: Any) -> bool:
        """Return whether a text with ``@`` or ``"`` is in the value, even in Sekali's own parts."""
        pattern = self._distinct
        return any(map(pattern.search, _readings(value, is_whole=True))) if pattern else False

    def is_part_of(self, value: Any) -> bool:
        """Return whether a column's value contains a text, even as part of a longer word."""
        return any(map(self._anywhere.search, _readings(value)))

    def hidden_in(self, sentence: str) -> str:
        """Replace the texts by "(erased)" in a sentence for the output or the audit log."""
        return str(self.removed_from(self._anywhere.sub(ERASED, sentence)))

    def removed_from(self, value: Any) -> Any:
        """Return a copy of the value, in which each string that has the text is replaced."""
        if isinstance(value, dict):
            return {self.removed_from(key): self.removed_from(each) for key, each in value.items()}
        if isinstance(value, list):
            return [self.removed_from(each) for each in value]
        if not self.is_in(value):
            return value
        return None if isinstance(value, bytes | memoryview) else ERASED


def _choices(texts: list[str]) -> str:
    """Return a regex for any of the texts, in which a space also matches a URL query's plus."""
    return "|".join(r"[\s+]+".join(map(re.escape, text.split())) for text in texts)


def _readings(value: Any, *, is_whole: bool = False) -> Iterator[str]:
    """Yield each string in the value, also decoded from JSON, URL, HTML or Base64 encoding.

    :param is_whole: also yield the names and options that Sekali and Celery have added
    """
    waiting = [value]
    while waiting:
        match value := waiting.pop():
            case dict() if is_whole:
                waiting += [*value, *value.values()]
            case dict():
                waiting.append(own_structure.data_in_object(value))
            case list():
                waiting += value
            case bytes() | memoryview():
                waiting.append(bytes(value).decode(errors="replace"))
            case int():
                yield str(value)
            case str() if (data := own_structure.parsed(value)) is not None:
                waiting.append(data)
                if is_whole:
                    yield value
            case str():
                yield (text := value if is_whole else own_structure.data_in_text(value))
                yield html.unescape(unquote(_unescaped(text)))
                waiting += _from_base64(value)


def _from_base64(text: str) -> list[bytes]:
    """Return a list with the decoded bytes if the text is Base64, as pickled arguments are."""
    with suppress(ValueError):
        if _BASE64.fullmatch(text):
            return [base64.b64decode(text)]
    return []


def _unescaped(text: str) -> str:
    """Undo the backslash escapes in a text that includes JSON or a ``repr()``, like a log line."""
    return _ESCAPE.sub(lambda found: chr(int(found[1], 16)) if found[1] else found[2] or " ", text)
