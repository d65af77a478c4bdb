"""Recognizes a text that identifies a person, in each form in which Sekali may have stored it."""

import base64
import html
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from operations.housekeeping import own_structure

#: A shorter text would match the data of many people.
SHORTEST = 6
#: What replaces a value that has the text.
ERASED = "(erased)"

# A dot, a hyphen or a plus between letters continues a word, as in ``jo.ann@example.com.au``.
_WORD = r"(?<!\w)(?<!\w[.+-])(?:{})(?!\w)(?![.-]\w)"
#: An escape of JSON or of ``repr()``. Each further encoding doubles its backslashes.
_ESCAPE = re.compile(r"\\+(?:u([0-9a-fA-F]{4})|[nrt]|x[0-9a-f]{2}|(.))")
_BASE64 = re.compile(r"[A-Za-z0-9+/]{8,}={0,2}")


class PersonalText:
    """One or more texts. Each matches a whole value or word, in any case.

    :raises ValueError: one of them is too short. The message doesn't quote it
    """

    def __init__(self, texts: Iterable[str]) -> None:
        stripped = [text.strip() for text in texts]
        if not stripped or min(map(len, stripped)) < SHORTEST:
            raise ValueError(f"A text must have at least {SHORTEST} characters.")
        #: For each text, the parts that no encoding but Base64 changes.
        self.plain_parts = [re.findall("[A-Za-z0-9]+", text) for text in stripped]
        self._anywhere = re.compile(_choices(stripped), re.IGNORECASE)
        self._word = re.compile(_WORD.format(_choices(stripped)), re.IGNORECASE)
        # Our own structure has no mail address and no quoted text, so those count anywhere.
        distinct = [text for text in stripped if re.search('[@"]', text)]
        self._distinct = distinct and re.compile(_WORD.format(_choices(distinct)), re.IGNORECASE)

    def is_in(self, value: Any) -> bool:
        """Whether a column's value has the text as a whole value or word."""
        return any(map(self._word.search, _readings(value))) or self.is_distinctly_in(value)

    def is_distinctly_in(self, value: Any) -> bool:
        """Whether it has a text that is users' data even in a place that looks like our own."""
        pattern = self._distinct
        return any(map(pattern.search, _readings(value, is_whole=True))) if pattern else False

    def is_part_of(self, value: Any) -> bool:
        """Whether a column's value has the text at all, if only as a part of a longer word."""
        return any(map(self._anywhere.search, _readings(value)))

    def hidden_in(self, sentence: str) -> str:
        """Return a sentence for the output or the audit log, without the text."""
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
    """Return a pattern for any of the texts. In a URL's query, a plus stands for a space."""
    return "|".join(r"[\s+]+".join(map(re.escape, text.split())) for text in texts)


def _readings(value: Any, *, is_whole: bool = False) -> Iterator[str]:
    """Yield each string in the value, and each text that those strings may encode.

    :param is_whole: Sekali's own structure is not left out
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
    """Return what the text contains if it is Base64, in which pickled arguments are stored."""
    with suppress(ValueError):
        if _BASE64.fullmatch(text):
            return [base64.b64decode(text)]
    return []


def _unescaped(text: str) -> str:
    """Undo the escapes in a text that only quotes JSON or a ``repr()``, as a log line does."""
    return _ESCAPE.sub(lambda found: chr(int(found[1], 16)) if found[1] else found[2] or " ", text)
