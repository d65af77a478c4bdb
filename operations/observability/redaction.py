"""Removes secrets and personal data from texts that are stored or logged.

The message of an exception may contain a URL with its password, a header with its token, or the
value that a library refused.
"""

import dataclasses
import json
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from decimal import Decimal
from functools import cache, cached_property, lru_cache
from itertools import accumulate
from typing import Any
from urllib.parse import quote, unquote, urlsplit
from uuid import UUID

from django.conf import settings

from sekali import env
from sekali.conf import conf

HIDDEN = "[hidden]"
#: Characters. A shorter personal value would be found inside unrelated words.
SHORTEST = 4

# The first ones also end longer names, such as `userPassword`; the others end harmless words, too.
_NAMES = (
    r"(?:password|passwd|passphrase|secret|token)(?:_?\d{1,2}|[_-]?(?:confirm(?:ation)?|again"
    r"|repeat|hash|new|old))?|secret[_-]?key|(?:access|refresh|auth|api|client|private)"
    r"[_-]?(?:key|token|secret)|credentials?|authorization|cookies?|sessionid"
    r"|(?:amz|goog)-signature|(?<=[?&])sig|(?<![a-z])(?:pass|pwd\d?|cvc|cvv)"
)
# It is also the name of Django's app, so it counts only as the name of an argument or a member.
_AUTH = r"(?:(?<![a-z])|basic|http|proxy)auth"
# Of a text in quotes, with quotes inside it.
_IN_QUOTES = r"\"(?:[^\"\\\n]|\\.)*\"|'(?:[^'\\\n]|\\.)*'"
_WORDS_OF_NAMES = (
    *("pass", "pwd", "secret", "key", "token", "credential", "authoriz", "cookie", "cvc", "cvv"),
    *("sessionid", "signature", "sig=", "auth=", "auth'", 'auth"', "auth\\"),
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
            rf"(?i)((?:{_NAMES}|{_AUTH}(?=[=\\'\"]))(?:\\{{0,3}}['\"])?\s{{0,5}}(?:=>|[:=])"
            r"\s{0,5}b?)"
            rf"(?:\\{{1,3}}\"[^\"\\\n]*|{_IN_QUOTES}|\[[^\]\n]{{0,300}}\]"
            r"|\{[^}\n]{0,300}\}|\([^)\n]{0,300}\)|[^\s,;&}\)\]'\"\\]+)"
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
_AUTH_NAME = re.compile(rf"(?i){_AUTH}\Z")
#: Not a part of a longer number, nor of one with a decimal point.
_CARD = re.compile(r"(?<!\d)(?<!\d[.-])\d(?:[ \u00a0\u202f-]?\d){12,18}(?![.-]?\d)")
#: The prefixes and lengths of Visa, Mastercard, Mir, American Express, Diners Club, JCB, Maestro,
#: Discover, UnionPay, RuPay and Troy.
_ISSUED = re.compile(
    r"(?:4\d|35|22|5[06-8]|6\d)\d{14}(?:\d{3})?|(?:2[3-7]|5[1-5]|8[12])\d{14}|9792\d{12}"
    r"|3[47]\d{13}|3[0689]\d{12}(?:\d\d)?"
)
#: The digits under such a name are not taken for a card number.
_NAME_OF_ID = re.compile(
    r"(?i)(?!.*(?:card|payment|\bcc))(?:.*_)?(?:id|pk|order|invoice|tracking|reference|ean|gtin|sku)"
    r"(?:_?(?:id|number|no|nr))?s?"
)
#: A UUID or a digest. By chance a part of one may have only digits, and pass for a card number.
_ID = re.compile(r"(?i)(?<![0-9a-f])([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32,})")
#: Characters before a cut that are dropped too: no pattern matches a secret that is cut in two.
_MARGIN = 1_000
#: A longer name of a member may be a secret or a person's address.
_LONGEST_PLAIN_NAME = 20

#: Characters by which a long value is recognized in a key that has been cut.
_START = 32

#: Up to this many values, one search for each costs less than an index of all.
_FEW = 32
#: The last characters of a value in a text, in which the index looks for the start of another.
_OVERLAP = 64

#: A frame of a traceback, a name with dots, or another word that may be the name of a task.
_NAME_OF_CODE = re.compile(
    r'(?P<frame>File "[^"\n]{1,1000}", line \d{1,9}, in [\w<>]+)|[\w-]+(?:\.[\w-]+)*'
)
#: The names of tasks and kinds, and the words in them.
_task_names: set[str] = set()


class _Values:
    """Texts to hide. Finding them takes time in proportion to their size plus that of the text."""

    def __init__(self, texts: Iterable[str] = ()) -> None:
        self.texts = set(texts)

    @cached_property
    def forms(self) -> set[str]:
        return {form for text in self.texts for form in _forms(text)}

    @cached_property
    def _lengths(self) -> dict[str, set[int]]:
        """Map the first 4, 8, 16 ... characters of each value to the lengths that can end there."""
        lengths: dict[str, set[int]] = {}
        for form in self.forms:
            size = SHORTEST
            while size <= len(form):
                ending = lengths.setdefault(form[:size], set())
                size *= 2
                if len(form) < size:
                    ending.add(len(form))
        return lengths

    def places_in(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and the end of each value in the text, in any order."""
        forms = self.forms
        if len(forms) <= _FEW:
            for form in forms:
                end = 0
                while len(form) >= SHORTEST and (start := text.find(form, end)) >= 0:
                    yield start, (end := start + len(form))
            return
        index, end = self._lengths, 0
        for start in range(len(text)):
            size, longest = SHORTEST, 0
            while start + _OVERLAP >= end and start + size <= len(text):
                if (lengths := index.get(text[start : start + size])) is None:
                    break
                found = (each for each in lengths if text[start : start + each] in forms)
                size, longest = size * 2, max(found, default=longest)
            if longest and start + longest > end:
                yield start, (end := start + longest)


#: A list, because a handler replaces its one item from its own copy of the context.
_personal: ContextVar[list[_Values]] = ContextVar("sekali_personal")


@contextmanager
def hiding(values: Iterable[Any]) -> Iterator[None]:
    """Inside the block :func:`redact` also hides these values.

    :param values: those of ``kinds.hidden.Filter``; lists and objects are searched for texts
    """
    token = _personal.set([])
    try:
        hide_too(values)
        yield
    finally:
        _personal.reset(token)


def hide_too(values: Iterable[Any]) -> None:
    """Add values to those of the surrounding :func:`hiding`."""
    if found := {text for value in values for text in _texts(value)}:
        hidden = _personal.get([])
        hidden[:] = [_Values(found.union(*(each.texts for each in hidden)))]


def never_hide(name: str) -> None:
    """Declare the name of a task or a kind. Hiding a part of it would only give that part away."""
    _task_names.update({name}, (word[0] for word in _NAME_OF_CODE.finditer(name)))
    _own_secrets.cache_clear()


def places_in(data: Any) -> list[tuple[int, int]]:
    """Return where JSON data quotes the values of :func:`hiding`, once for each value.

    With these places, :func:`texts_at` finds the values again after their own copy is erased.
    """
    hidden = _personal.get(())
    whole = _flattened(data) if hidden and data is not None else ""
    places = (place for values in hidden for place in values.places_in(whole))
    return list({whole[start:end]: (start, end) for start, end in places}.values())


def texts_at(data: Any, places: Iterable[tuple[int, int]]) -> list[str]:
    """Return the texts at the result of :func:`places_in`."""
    whole = _flattened(data)
    return [whole[start:end] for start, end in places]


def _flattened(data: Any) -> str:
    """Join the names and values of JSON data, in a way that PostgreSQL's jsonb does not change."""
    match data:
        case dict():
            return "\0".join(f"{name}\0{_flattened(data[name])}" for name in sorted(data))
        case list():
            return "\0".join(map(_flattened, data))
        case float():
            return f"{Decimal(repr(data or 0.0)):f}"
    return str(data)


def is_secret(name: Any, value: Any) -> bool:
    """Whether the name tells that the value is secret, which the value alone may not."""
    if not _is_secret_name(_text(name)) or value is None or isinstance(value, bool):
        return False
    return bool(value) if isinstance(value, str | bytes | int | float | list | dict) else True


class _Id(str):
    """Digits that are no card number, whatever they look like."""


def as_named(name: Any, value: Any) -> Any:
    """Mark the digits of an order number or another id, so that they are shown and found."""
    items = value if isinstance(value, list) else [value]
    are_digits = all(isinstance(item, str) and item.isdigit() for item in items)
    if not (are_digits and isinstance(name, str) and _NAME_OF_ID.fullmatch(name[-100:])):
        return value
    return [*map(_Id, value)] if isinstance(value, list) else _Id(value)


def hidden_in(stored: Any, shown: Any) -> list[Any]:
    """The parts of a payload that no text may quote: those that viewers don't see.

    :param shown: the payload, in which ``HIDDEN`` may have replaced some parts. Those that are
        named like secrets need not be replaced
    """
    found, pairs, visited = [], [(stored, shown)], set()
    while pairs:
        stored, shown = pairs.pop()
        if type(shown) in (int, float) or (type(shown) is str and shown is not HIDDEN):
            continue
        if shown is HIDDEN or _has_secret_type(shown):
            found.append(stored)
        elif shown is not None and id(shown) not in visited:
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
        case [_, value], [str() as name, item] if _is_header(name) and is_secret(name, item):
            return [(value, HIDDEN)]
        case [*_], [*_]:
            return zip(stored, shown, strict=False)
    return _parts(fields, fields) if (fields := _fields_of(shown)) else ()


def _has_secret_type(value: Any) -> bool:
    """Whether it is a ``SecretStr`` or the like, or such a type as Celery's JSON stores it."""
    if isinstance(value, dict):
        return "__value__" in value and "secret" in str(value.get("__type__")).lower()
    return hasattr(type(value), "get_secret_value")


def _fields_of(value: Any) -> dict[str, Any]:
    """The fields of a dataclass or a pydantic model, which only an unpickled call has."""
    cls = type(value)
    if dataclasses.is_dataclass(cls):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(cls)}
    return getattr(value, "__dict__", {}) if hasattr(cls, "model_dump") else {}


def redact(text: str, limit: int | None = None) -> str:
    """Replace secrets, card numbers and the values of :func:`hiding` by ``[hidden]``.

    :param limit: of a much longer text, keep only about so many characters. The patterns need a
        second for every few megabytes
    """
    if text in _task_names:
        return text
    text = _without_values(text)  # before the cut, since a part of a value would not be found
    if limit is None or len(text) <= limit + _MARGIN:
        return _without_patterns(text)
    start = _without_patterns(text[: limit + _MARGIN])[:-_MARGIN]
    return f"{start} [cut; {len(text):,} characters in all]"


def redact_key(key: str) -> str:
    """Replace the values of :func:`hiding` in a key that a template has made from arguments.

    Unlike in a sentence, a short value is recognized there, and so is the start of a long one.
    """
    key = _without_values(key)
    for value in (form for values in _personal.get(()) for form in values.forms):
        if len(value) < SHORTEST and value in key:
            key = re.sub(rf"(?<![^\W_])(?<!@){re.escape(value)}(?![^\W_])", HIDDEN, key)
        elif len(value) > _START and value[:_START] in key:
            key = key.partition(value[:_START])[0] + HIDDEN
    return key


def _without_values(text: str) -> str:
    text = text[:]  # it may be a lazy object
    hidden = _own_secrets(), *_personal.get(())
    if not (places := sorted(place for values in hidden for place in values.places_in(text))):
        return text
    names, name = _names_in(text), (0, 0)
    parts, done = [], 0
    for start, end in places:
        while name[1] <= start:
            name = next(names, (len(text), len(text)))
        if start < name[0] or end > name[1]:
            parts += [text[done:start], HIDDEN] if start >= done else []
            done = max(done, end)
    return "".join([*parts, text[done:]])


def _names_in(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each name of a task, a module or a file, in their order."""
    for word in _NAME_OF_CODE.finditer(text):
        if word["frame"] or word[0] in _task_names:
            yield word.span()
        elif "." in word[0]:
            packages = accumulate(word[0].split(".")[:20], lambda start, part: f"{start}.{part}")
            # An ordinary word, such as "email", may be a module by chance. A longer name may not.
            if modules := [each for each in packages if "." in each and each in sys.modules]:
                yield word.start(), word.start() + len(modules[-1])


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
        case _Id():
            return _without_values(str(value))
        case str():
            return redact(value, limit)
        case dict() if _has_secret_type(value):
            return HIDDEN
        case dict():
            return {
                _redact_name(name): _redact_member(name, item, limit)
                for name, item in value.items()
            }
        case [str() | bytes() as name, item] if _is_header(_text(name)):
            return [redact(_text(name), limit), _redact_member(name, item, limit)]
        case list() | tuple() | set() | frozenset():
            return [redact_value(item, limit) for item in value]
        case int() | float():
            hidden = _personal.get(None)
            return HIDDEN if hidden and _is_long(value) and str(value) in hidden[0].texts else value
        case None:
            return value
        case _:
            return redact(str(value), limit)


def _redact_name(name: Any) -> Any:
    if isinstance(name, str) and not (name.isidentifier() and len(name) <= _LONGEST_PLAIN_NAME):
        return redact(name)
    return name


def _redact_member(name: Any, value: Any, limit: int | None) -> Any:
    return HIDDEN if is_secret(name, value) else redact_value(as_named(name, value), limit)


def _is_long(number: float) -> bool:
    """Whether it has enough digits to be recognized, and not too many for ``str()``."""
    return type(number) is not bool and abs(number) < 1e300 and len(str(number)) >= SHORTEST


def _text(name: Any) -> str:
    return name.decode("latin-1") if isinstance(name, bytes) else str(name)


@lru_cache(maxsize=1000)
def _is_secret_name(name: str) -> bool:
    return _is_header(name) or _AUTH_NAME.search(name) is not None


@lru_cache(maxsize=1000)
def _is_header(name: str) -> bool:
    """Whether, in a pair, this makes the second item a secret."""
    return _SECRET_NAME.search(name) is not None


def _forms(text: str) -> set[str]:
    """The text as it is, and as a traceback, JSON, a URL or a cache key has it."""
    if text.isascii() and text.isalnum():
        return {text}
    encoded = quote(text, safe="", errors="replace")
    forms = {text, repr(text)[1:-1], json.dumps(text)[1:-1], encoded, encoded.replace("%20", "+")}
    # A short text must not be hidden everywhere because one of its forms is longer.
    return forms if len(text) >= SHORTEST else {text} - {""}


def _texts(value: Any, around: tuple[int, ...] = ()) -> Iterator[str]:
    match value:
        case str():
            yield value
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
        case _ if id(value) in around:
            return
        case list() | tuple() | dict():
            for item in value.values() if isinstance(value, dict) else value:
                yield from _texts(item, (*around, id(value)))
        case _:
            inner = value.get_secret_value() if _has_secret_type(value) else _fields_of(value)
            yield from _texts(inner, (*around, id(value)))


@cache
def _own_secrets() -> _Values:
    """The secrets in the platform's settings. One that names a package or a task is no secret."""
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
    names = " ".join(_task_names)
    return _Values(s for s in secrets if len(s) >= 8 and s not in sys.modules and s not in names)


def _hide_card(match: re.Match[str]) -> str:
    """Hide a number that a card network could have issued, and that passes Luhn's check."""
    digits = [int(c) for c in match[0] if c.isdigit()]
    if not _ISSUED.fullmatch("".join(map(str, digits))):
        return match[0]
    doubled = [d if n % 2 == 0 else sum(divmod(2 * d, 10)) for n, d in enumerate(reversed(digits))]
    return HIDDEN if sum(doubled) % 10 == 0 else match[0]
