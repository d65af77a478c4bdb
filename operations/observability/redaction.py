"""Removes secrets and personal data from texts that are stored or logged.

The message of an exception may contain a URL with its password, a header with its token, or the
value that a library refused.
"""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache, lru_cache
from typing import Any
from urllib.parse import unquote, urlsplit
from uuid import UUID

from django.conf import settings

from sekali import env
from sekali.conf import conf

HIDDEN = "[hidden]"
#: Characters. A shorter personal value would be found inside unrelated words.
SHORTEST = 4

# The first ones also end longer names, such as `userPassword`; the others end harmless words, too.
_NAMES = (
    r"password|passwd|passphrase|secret(?:[_-]?key)?|(?:access|refresh|auth|api|client|private)"
    r"[_-]?(?:key|token|secret)|token|credentials?|authorization|cookies?|sessionid"
    r"|(?:amz|goog)-signature|(?<=[?&])sig|(?<![a-z])(?:pass|pwd|cvc|cvv)"
)
# Of a text in quotes, with quotes inside it.
_IN_QUOTES = r"\"(?:[^\"\\\n]|\\.)*\"|'(?:[^'\\\n]|\\.)*'"
_WORDS_OF_NAMES = (
    *("pass", "pwd", "secret", "key", "token", "credential", "authoriz", "cookie", "cvc", "cvv"),
    *("sessionid", "signature", "sig="),
)
# Words, pattern, replacement. A pattern is tried only if the text contains one of its words, since
# looking for a word is much cheaper. Messages come from outside, so no pattern may need more than
# linear time: each repeated part is bounded, or starts at a word that it cannot repeat.
_PATTERNS = (
    # PEM, complete or cut off.
    (
        ("-----begin",),
        re.compile(r"-----BEGIN [A-Z ]{0,30}PRIVATE KEY-----(?s:.*?)(?:-----END|\Z)"),
        HIDDEN,
    ),
    # scheme://user:password@host. A slash that nobody has encoded belongs to the password, unless
    # a port stands before it.
    (
        ("://",),
        re.compile(r"(://[^\s:/@'\"]{0,100}:)(?!\d{1,5}/)[^\s'\"]{1,300}(?=@)"),
        rf"\1{HIDDEN}",
    ),
    # https://token@host
    (("://",), re.compile(r"(https?://)[^\s:/@'\"]{16,300}(?=@)"), rf"\1{HIDDEN}"),
    # Headers whose value may be a list: all of it.
    (
        ("authoriz", "cookie"),
        re.compile(
            r"(?i)((?:authorization|cookie)['\"]?\s{0,5}[:=,]\s{0,5}b?)"
            r"(?:\"[^\"\n]*\"|'[^'\n]*'|(?<=[:=\s])[^\s'\"][^\n]*)"
        ),
        rf"\1{HIDDEN}",
    ),
    (
        ("bearer", "basic", "token"),
        re.compile(r"(?i)\b(bearer|basic|token)\s{1,5}[\w.~+/=-]{8,}"),
        rf"\1 {HIDDEN}",
    ),
    # JSON, headers, query strings, keyword arguments: name, separator, value.
    (
        _WORDS_OF_NAMES,
        re.compile(
            rf"(?i)((?:{_NAMES})(?:\\{{0,3}}['\"])?\s{{0,5}}(?:=>|[:=])\s{{0,5}}b?)"
            rf"(?:\\{{1,3}}\"[^\"\\\n]*|{_IN_QUOTES}|\[[^\]\n]{{0,300}}\]"
            r"|\{[^}\n]{0,300}\}|[^\s,;&}\)\]'\"\\]+)"
        ),
        rf"\1{HIDDEN}",
    ),
    # Pairs in a list: ('password', '…').
    (
        _WORDS_OF_NAMES,
        re.compile(rf"(?i)((?:{_NAMES})['\"],\s{{0,5}}[\[(]?b?)(?:{_IN_QUOTES})"),
        rf"\1{HIDDEN}",
    ),
    # Command lines: --password …
    (
        _WORDS_OF_NAMES,
        re.compile(rf"(?i)(--[\w-]{{0,30}}(?:{_NAMES})\s{{1,3}})[^\s-]\S*"),
        rf"\1{HIDDEN}",
    ),
    # Celery quotes all arguments of a task that has no retries left.
    (
        ("t retry ",),
        re.compile(r"(Can\\?'t retry [^\n]{1,400}?\] args:)[^\n]*"),
        rf"\1{HIDDEN}",
    ),
    # PostgreSQL's details show whole rows, and the values that it refused.
    (
        ("failing row",),
        re.compile(r"(Failing row contains \()(?s:.*?)(?:\)\.(?=\\n|['\"\n]|\Z)|\Z)"),
        rf"\1{HIDDEN}).",
    ),
    (
        ("key (",),
        re.compile(
            r"(Key \([^\n]{1,200}?\)=\()"
            r"(?:(?s:.{0,2000}?)\)(?= (?:already|is|conflicts) )|[^\n]*)"
        ),
        rf"\1{HIDDEN})",
    ),
    (
        ("invalid input",),
        re.compile(r"(invalid input (?:syntax|value) for [^\n:]{1,80}: )\"[^\n]*\""),
        rf"\1{HIDDEN}",
    ),
    # Our own tokens; keys with a known prefix: Stripe's, GitHub's, Slack's, AWS's; JSON web tokens.
    (("sk_",), re.compile(r"\bsk_[A-Za-z0-9_-]{20,}"), HIDDEN),
    (
        ("k_", "whsec", "gh", "github_pat", "xox", "glpat"),
        re.compile(
            r"\b(?:[sr]k_(?:live|test|org)|whsec|gh[pousr]|github_pat|glpat|xox[abprs])"
            r"[_-][A-Za-z0-9_+/=-]{6,}"
        ),
        HIDDEN,
    ),
    (("_secret_",), re.compile(r"\b(?:pi|seti|src)_[A-Za-z0-9]{1,60}_secret_\w+"), HIDDEN),
    (("akia",), re.compile(r"\bAKIA[0-9A-Z]{16}\b"), HIDDEN),
    (("eyj",), re.compile(r"\beyJ[\w-]{5,2000}\.[\w-]{5,}(?:\.[\w-]*)?"), HIDDEN),
)
#: Most texts contain none of the words, and one search for all of them costs least.
_ANY_WORD = re.compile("|".join({re.escape(word) for words, *_ in _PATTERNS for word in words}))
_SECRET_NAME = re.compile(rf"(?i)(?:{_NAMES})s?\Z")
#: Not a part of a longer number, nor of one with a decimal point.
_CARD = re.compile(r"(?<!\d)(?<!\d[.-])\d(?:[ \u00a0\u202f-]?\d){12,18}(?![.-]?\d)")
#: A UUID or a digest. By chance a part of one may have only digits, and pass for a card number.
_ID = re.compile(r"(?i)(?<![0-9a-f])([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32,})")
#: Characters before a cut that are dropped too: no pattern matches a secret that is cut in two.
_MARGIN = 1_000
#: A longer name of a member may be a secret or a person's address.
_LONGEST_PLAIN_NAME = 20

#: A list, because a handler adds to it from its own copy of the context.
_personal: ContextVar[list[str]] = ContextVar("sekali_personal")


@contextmanager
def hiding(values: Iterable[Any]) -> Iterator[None]:
    """Inside the block :func:`redact` also hides these values.

    :param values: payload fields that the kind declares as personal; lists and objects are
        searched for texts
    """
    token = _personal.set([])
    try:
        hide_too(values)
        yield
    finally:
        _personal.reset(token)


def hide_too(values: Iterable[Any]) -> None:
    """Add values to those of the surrounding :func:`hiding`."""
    if found := {text for value in values for text in _texts(value) if len(text) >= SHORTEST}:
        # The longest first, since one value may contain another.
        hidden = _personal.get([])
        hidden[:] = sorted(found.union(hidden), key=len, reverse=True)


def is_secret(name: Any, value: Any) -> bool:
    """Whether the name tells that the value is secret, which the value alone may not."""
    if not _is_secret_name(_text(name)) or value is None or isinstance(value, bool):
        return False
    return bool(value) if isinstance(value, str | bytes | int | float | list | dict) else True


def hidden_in(stored: Any, shown: Any) -> list[Any]:
    """The parts of a payload that no text may quote: those that viewers don't see.

    :param shown: the payload, in which ``HIDDEN`` may have replaced some parts. Those that are
        named like secrets need not be replaced
    """
    found, pairs, visited = [], [(stored, shown)], set()
    while pairs:
        stored, shown = pairs.pop()
        if shown is HIDDEN:
            found.append(stored)
        elif isinstance(shown, dict | list | tuple) and id(shown) not in visited:
            visited.add(id(shown))  # an unpickled value may contain itself
            if isinstance(stored, str):  # what PostgreSQL would refuse is stored as text
                with suppress(ValueError):
                    pairs += _parts(json.loads(stored), shown)
            else:
                pairs += _parts(stored, shown)
    return found


def _parts(stored: Any, shown: Any) -> Iterable[tuple[Any, Any]]:
    match stored, shown:
        case dict(), dict():
            return [
                (stored.get(name), HIDDEN if is_secret(name, item) else item)
                for name, item in shown.items()
            ]
        case [_, value], [str() as name, item] if is_secret(name, item):  # a header
            return [(value, HIDDEN)]
        case [*_], [*_]:
            return zip(stored, shown, strict=False)
    return ()


def redact(text: str, limit: int | None = None) -> str:
    """Replace secrets, card numbers and the values of :func:`hiding` by ``[hidden]``.

    :param limit: of a much longer text, keep only about so many characters. The patterns need a
        second for every few megabytes
    """
    # Before the cut, since a part of such a value would not be found.
    for value in (*_own_secrets(), *_personal.get(())):
        text = text.replace(value, HIDDEN)
    if limit is None or len(text) <= limit + _MARGIN:
        return _without_patterns(text)
    start = _without_patterns(text[: limit + _MARGIN])[:-_MARGIN]
    return f"{start} [cut; {len(text):,} characters in all]"


def _without_patterns(text: str) -> str:
    lowered = text.lower()
    if _ANY_WORD.search(lowered):
        for words, pattern, replacement in _PATTERNS:
            if any(word in lowered for word in words):
                text = pattern.sub(replacement, text)
    if not _CARD.search(text):
        return text
    parts = _ID.split(text)
    parts[::2] = [_CARD.sub(_hide_card, part) for part in parts[::2]]
    return "".join(parts)


def redact_value(value: Any, limit: int | None = None) -> Any:
    """Copy a value, with :func:`redact` applied to each text, also in lists and objects."""
    match value:
        case str():
            return redact(value, limit)
        case dict():
            return {
                _redact_name(name): _redact_member(name, item, limit)
                for name, item in value.items()
            }
        case [str() | bytes() as name, item] if _is_secret_name(_text(name)):
            return [_text(name), _redact_member(name, item, limit)]  # a header
        case list() | tuple() | set() | frozenset():
            return [redact_value(item, limit) for item in value]
        case int() | float() | None:
            return value
        case _:
            return redact(str(value), limit)


def _redact_name(name: Any) -> Any:
    if isinstance(name, str) and not (name.isidentifier() and len(name) <= _LONGEST_PLAIN_NAME):
        return redact(name)
    return name


def _redact_member(name: Any, value: Any, limit: int | None) -> Any:
    return HIDDEN if is_secret(name, value) else redact_value(value, limit)


def _text(name: Any) -> str:
    return name.decode("latin-1") if isinstance(name, bytes) else str(name)


@lru_cache(maxsize=1000)
def _is_secret_name(name: str) -> bool:
    return _SECRET_NAME.search(name) is not None


def _texts(value: Any, around: tuple[int, ...] = ()) -> Iterator[str]:
    match value:
        case str():
            yield value
            if repr(value)[1:-1] != value:
                yield repr(value)[1:-1]  # the form in which a traceback shows it
        case bytes():
            yield repr(value)[2:-1]
            yield value.decode(errors="replace")
        case bool() | None:
            return
        case int() | float():
            yield str(value)
        case {"__type__": "uuid", "__value__": {"hex": str() as digits}}:  # as Celery stores it
            yield digits
            with suppress(ValueError):
                yield str(UUID(digits))
        case {"__type__": str(), "__value__": str() as text}:
            yield text
        case list() | tuple() | dict() if id(value) not in around:
            for item in value.values() if isinstance(value, dict) else value:
                yield from _texts(item, (*around, id(value)))


@cache
def _own_secrets() -> tuple[str, ...]:
    """The secrets in the platform's settings."""
    read = conf.variables()
    urls = [each.value for each in read if each.type == env.URL]
    passwords = (unquote(urlsplit(part).password or "") for url in urls for part in url.split(";"))
    own = [each.value for each in read if each.type == env.SECRET]
    secrets = {
        settings.SECRET_KEY,
        *own,
        # Some have several parts, such as FLOWER_BASIC_AUTH.
        *(part for secret in own for part in re.split("[,:]", secret)),
        *(database.get("PASSWORD") or "" for database in settings.DATABASES.values()),
        *passwords,
    }
    return tuple(sorted((s for s in secrets if len(s) >= 8), key=len, reverse=True))


def _hide_card(match: re.Match[str]) -> str:
    """Luhn's check. One in ten other numbers passes it too."""
    digits = [int(c) for c in match[0] if c.isdigit()]
    doubled = [d if n % 2 == 0 else sum(divmod(2 * d, 10)) for n, d in enumerate(reversed(digits))]
    return HIDDEN if sum(doubled) % 10 == 0 else match[0]
