"""Hides users' text from the staff who lack the permission ``view_sensitive``.

A text may be a reset link whatever its name is, so these rules name what may be shown, and hide
the rest. They apply only inside :func:`hiding`, which the admin and the staff routes enter for
each request. Elsewhere, as in workers and commands, each function returns its input.
"""

import re
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django.apps import apps
from django.utils.crypto import salted_hmac

from sekali.conf import conf

HIDDEN = "[hidden]"
PERMISSION = "operations.view_sensitive"
#: The shape of an error's code or a dependency's name. PostgreSQL reads this pattern too.
CODE = r"\A[A-Za-z0-9_.:-]*\Z"

_UUID = "(?i:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})"
_DATE = "[0-9]{4}-[0-9]{2}-[0-9]{2}"
_TIME = r"[0-9]{2}:[0-9]{2}(?::[0-9]{2}(?:\.[0-9]{1,9})?)?(?:Z|[+-][0-9]{2}:[0-9]{2})?"
_NUMBER = r"-?[0-9]+(?:\.[0-9]+)?(?:E[+-]?[0-9]+)?"
#: The strings that are no text. A string of digits is one, since it may be a login code.
_PLAIN = re.compile(f"{_UUID}|{_DATE}(?:[T ]{_TIME})?|")
#: The same where nothing tells a number from its digits, as in a key or a filter.
_PRINTED = re.compile(f"{_PLAIN.pattern}|{_NUMBER}|{_TIME}|(?i:true|false|none|null)")
_CODE_NAME = re.compile("[a-z_]+")
#: A part of a key or a name. Colons, blanks and brackets separate those.
_PART = re.compile(rf"{re.escape(HIDDEN)}|(?:(?!{re.escape(HIDDEN)})[^\s:/|(),=#])+")
#: The first word of a key. That of a cached value has its version.
_PREFIX = re.compile("^[a-z_.-]+(?:@[0-9]+)?(?=:)")
_WORD = re.compile(rf"{_UUID}|[^-_.]+")

#: The margin of a traceback inside an exception group.
_MARGIN = re.compile(r"(?: *[|+] )?")
_FRAME = re.compile(r'  File "[^"]+", line [0-9]+(?:, in [\w<>. ]+)?')
_HEADING = re.compile(r"(?:Exception Group )?Traceback \(most recent call last\):")
_NEXT_IN_CHAIN = (
    "The above exception was the direct cause of the following exception:",
    "During handling of the above exception, another exception occurred:",
)
_NEXT_IN_GROUP = re.compile(r" *\+(?:-\+)?-+ [0-9]+ -+")
_ERROR_TYPE = re.compile(r"[^\W\d][\w.<>]*(?=: |\Z)")

_is_hiding: ContextVar[bool] = ContextVar("sekali_hides_text", default=False)
_templates: set[str] = set()


def applies_to(user: Any, *, in_rest: bool = False) -> bool:
    """Whether text is hidden from this user. Programs read REST, so there it must be asked for."""
    wanted = not in_rest if conf.SEKALI_HIDE_TEXT is None else conf.SEKALI_HIDE_TEXT
    # A project that has only the app `locks` could give the permission to nobody.
    return bool(wanted) and apps.is_installed("operations") and not user.has_perm(PERMISSION)


@contextmanager
def hiding(is_on: bool) -> Iterator[None]:
    """Turn the rules on or off for a block. Code that compares whole values turns them off."""
    token = _is_hiding.set(is_on)
    try:
        yield
    finally:
        _is_hiding.reset(token)


def is_on() -> bool:
    return _is_hiding.get()


def message(text: str) -> str:
    """Hide a sentence whole. It may quote a part of an argument, or anything in the database."""
    return HIDDEN if text and is_on() else text


def is_code(text: object) -> bool:
    """Whether a text is shaped like ``out_of_stock``, and is no sentence, link or mail address.

    ``Refused`` takes a code first, but people also raise it with a message, like any exception.
    """
    return bool(re.match(CODE, str(text)))


def error(line: str) -> str:
    """Hide the message in ``Type: message``."""
    error_type, colon, rest = line.partition(": ")
    if not _ERROR_TYPE.fullmatch(error_type):
        return message(line)
    return f"{error_type}{colon}{message(rest)}"


def traceback(text: str) -> str:
    """Keep the frames and the type of each error. A line of code may hold a text as well.

    A message may quote another traceback, so it lasts until the next error of a chain or a group.
    """
    if not (text and is_on()):
        return text
    lines, is_in_frames, is_in_message = [], False, False
    for whole in text.splitlines():
        line = _MARGIN.sub("", whole, count=1)
        if line in _NEXT_IN_CHAIN:
            lines.append(whole)
            is_in_frames = is_in_message = False
        elif is_in_message:
            is_in_message = not _NEXT_IN_GROUP.fullmatch(whole)
        elif _FRAME.fullmatch(line) or _HEADING.fullmatch(line):
            lines.append(whole)
            is_in_frames = line.startswith(" ")
        elif is_in_frames and not line.startswith(" "):
            lines.append(whole.removesuffix(line) + error(line))
            is_in_frames, is_in_message = False, True
    return "\n".join(lines) or HIDDEN


def data(value: Any) -> Any:
    """Keep the numbers, booleans, dates and UUIDs of JSON data, and the keys that code may have."""
    return _without_text(value, _CODE_NAME.fullmatch) if is_on() else value


def arguments(named: Any) -> Any:
    """Like :func:`data`, for arguments by name. A parameter's name may have digits or capitals."""
    return _without_text(named, str.isidentifier) if is_on() else named


def _without_text(value: Any, is_name: Callable[[str], object] = _CODE_NAME.fullmatch) -> Any:
    match value:
        case str():
            return value if _PLAIN.fullmatch(value) else HIDDEN
        case {"__type__": "uuid" | "datetime" | "date" | "time" | "decimal"} if _is_typed(value):
            return value
        case dict():
            shown = {}
            for place, (key, item) in enumerate(value.items(), 1):
                shown[key if is_name(str(key)) else f"{HIDDEN} {place}"] = _without_text(item)
            return shown
        case list() | tuple():
            return [_without_text(item) for item in value]
    return value


def _is_typed(value: dict[str, Any]) -> bool:
    """Whether this is all that Celery's JSON stores for a UUID, a time or a decimal."""
    match value:
        case {"__value__": {"hex": str() as text, **rest}} if len(value) == 2 and not rest:
            return bool(re.fullmatch("[0-9a-f]{32}", text))
        case {"__value__": str() as text} if len(value) == 2:
            return bool(_PRINTED.fullmatch(text))
    return False


def printed(text: str) -> str:
    """Hide a value as a person has typed it, unless it is a number, a boolean, a date or a UUID."""
    return text if _PRINTED.fullmatch(text) else message(text)


def declare(template: str) -> None:
    """Note the template of a resource or a lease. Its own words are code, so keys show them."""
    _templates.add(template)


def key(text: str, template: str = "") -> str:
    """Hide the text in a key: ``mail:ann@example.com:7`` becomes ``mail:[hidden]:7``.

    :param template: what has made the key. Without it, the key's prefix counts as code, and so do
        the words of all declared templates
    """
    if not is_on():
        return text
    if not template:
        template = ":".join([*_PREFIX.findall(text), *_templates])
    literal = re.sub(r"\{[^}]*\}", ":", template)
    known = {word for part in _PART.findall(literal) for word in _WORD.findall(part)}
    return _only_words(text, known.__contains__)


def words(texts: Iterable[str]) -> set[str]:
    """Return the words by which a text is recognized if code has split it or changed its case."""
    return {word for text in texts for word in re.findall("[a-z0-9]{4,}", text.lower())}


def name(text: str, quoted: Container[str] | None = None) -> str:
    """Keep the plain words of a name that code has made, such as that of a step.

    :param quoted: the :func:`words` of the arguments. Without them, only the first word stays
    """
    if not is_on():
        return text
    first = re.match(r"\(?([A-Za-z_.-]+)(?=[\s:()]|\Z)", text)
    own = _WORD.findall(first[1]) if first else []
    if quoted is None:
        return _only_words(text, own.__contains__)

    def is_known(word: str) -> bool:
        is_plain = re.fullmatch("[A-Za-z]+[0-9]{0,2}", word) and word.lower() not in quoted
        return bool(is_plain) or word in own[:1]

    return _only_words(text, is_known)


def _only_words(text: str, is_known: Callable[[str], object]) -> str:
    def shown(part: re.Match[str]) -> str:
        is_shown = all(
            is_known(word) or _PRINTED.fullmatch(word) for word in _WORD.findall(part[0])
        )
        return part[0] if is_shown else HIDDEN

    return _PART.sub(shown, text)


def stand_in(text: str) -> str:
    """Return what a form's hidden field holds for a text. The view compares it with its own."""
    return salted_hmac(__name__, text, algorithm="sha256").hexdigest() if is_on() else text
