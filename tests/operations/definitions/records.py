"""Random dataclasses and pydantic models with every kind of field option, and their instances."""

import dataclasses
import enum
import ipaddress
import re
import uuid
from collections import deque
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypeVar
from zoneinfo import ZoneInfo

import pydantic as p

SECRET = "hunter2"
T = TypeVar("T")
_numbers = count()


class Colour(enum.Enum):
    RED = "red"


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: Decimal


class Box[T](p.BaseModel):
    item: T


#: An annotation, and a value that has it.
STANDARD = [
    (int, 10**20),
    (float, 0.1),
    (str, 'é"$\\'),
    (bytes, b"\x00\xff"),
    (bool, True),
    (Decimal | str, "9.50"),
    (Decimal | str, Decimal("9.50")),
    (uuid.UUID, uuid.UUID(int=7)),
    (datetime, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
    (date | None, date.max),
    (timedelta, timedelta(days=-1, microseconds=1)),
    (Colour, Colour.RED),
    (Access, Access.READ | Access.WRITE),
    (Literal["a", 1], 1),
    (Path, Path("/srv/a")),
    (Fraction, Fraction(1, 3)),
    (re.Pattern, re.compile("a+", re.IGNORECASE)),
    (ipaddress.IPv4Network, ipaddress.ip_network("10.0.0.0/8")),
    (Point, Point(1, Decimal(2))),
    (deque[int], deque([1])),
    (frozenset[int], frozenset({1, 2})),
    (dict[str, Any], {"zz": (1,), "$model": Decimal(1), "a": None}),
    (p.SecretStr, p.SecretStr(SECRET)),
    (p.SecretBytes, p.SecretBytes(SECRET.encode())),
    (p.HttpUrl, p.HttpUrl("https://example.com/a?b=é")),
    (p.PostgresDsn, p.PostgresDsn("postgres://a:1,b:2/shop")),
    (p.ByteSize, p.ByteSize(1024)),
    (Box[Decimal], Box[Decimal](item=1)),
    (p.RootModel[list[date]], p.RootModel[list[date]]([date.min])),
]
#: An annotation, and input that validation changes each time.
TRANSFORMED = [
    (Annotated[int, p.AfterValidator(lambda n: n * 100), p.Field(lt=1000)], 5),
    (Annotated[str, p.BeforeValidator(lambda text: text + "!")], "a"),
    (Annotated[int, p.PlainSerializer(lambda n: f"{n} cents")], 5),
    (p.Json[list[int]], "[1]"),
    (p.Base64Bytes, b"YQ=="),
]
MODEL_OPTIONS = [
    lambda _name, _value: {},
    lambda name, _value: {"alias": name.upper()},
    lambda name, _value: {"validation_alias": p.AliasChoices(name.upper(), "other")},
    lambda name, _value: {"serialization_alias": name.upper()},
    lambda _name, value: {"default": value, "validate_default": True},
    lambda _name, value: {"default_factory": lambda: value, "validate_default": True},
    *(lambda *_, o=option: {o: True} for option in ("exclude", "frozen")),
    lambda *_: {"repr": False},
]
DATACLASS_OPTIONS = [
    *({option: False} for option in ("init", "repr", "compare")),
    {"default": None},
    {"default_factory": list},
    {},
]


class Base(p.BaseModel):
    amount: int
    _calls: list[int] = p.PrivateAttr(default_factory=list)

    @p.field_validator("amount")
    @classmethod
    def in_cents(cls, amount):
        return amount * 100

    @p.computed_field
    @cached_property
    def double(self) -> int:
        return self.amount * 2

    def model_post_init(self, _context):
        self._calls.append(self.amount)


def _field(random, depth):
    if depth and random.random() < 0.3:
        hint, value = record(random, depth - 1)
    else:
        hint, value = random.choice(STANDARD)
    return random.choice(
        [
            *[(hint, value)] * 3,
            (hint | None, None),
            (list[hint], [value, value]),
            (tuple[hint, int], (value, 1)),
            (dict[int, hint], {2: value, 1: value}),
        ]
    )


def _model(random, depth):
    fields, given = {}, {"amount": 5}
    for name in "abcd":
        hint, value = random.choice(TRANSFORMED) if random.random() < 0.3 else _field(random, depth)
        options = random.choice(MODEL_OPTIONS)(name, value)
        fields[name] = (hint, p.Field(**options))
        if "validate_default" not in options:
            is_aliased = options.keys() & {"alias", "validation_alias"}
            given[name.upper() if is_aliased else name] = value
    extra = random.choice(["allow", "forbid", "ignore"])
    config = {"extra": extra, "frozen": random.random() < 0.5, "use_enum_values": depth == 1}
    cls = p.create_model(f"Model{next(_numbers)}", __base__=Base, __cls_kwargs__=config, **fields)
    return cls, cls(**given, **({"more": Decimal(1)} if extra == "allow" else {}))


def _dataclass(random, depth):
    fields, given, later = [("amount", int), ("factor", dataclasses.InitVar[int])], {}, {}
    for name in "abcd":
        hint, value = _field(random, depth)
        options = random.choice(DATACLASS_OPTIONS)
        fields.append((name, hint, dataclasses.field(**options)))
        if "init" in options:
            later[name] = value
        elif "default" not in options or random.random() < 0.5:
            given[name] = value

    def post_init(self, factor):
        assert self.amount == 5, "__post_init__ ran twice"
        for name, value in (later | {"amount": self.amount * factor}).items():
            object.__setattr__(self, name, value)

    cls = dataclasses.make_dataclass(
        f"Data{next(_numbers)}",
        fields,
        namespace={"__post_init__": post_init, "__module__": __name__},
        kw_only=True,
        frozen=random.random() < 0.5,
        slots=random.random() < 0.5,
    )
    return cls, cls(amount=5, factor=100, **given)


@p.dataclasses.dataclass
class Checked:
    amount: Annotated[int, p.AfterValidator(lambda n: n * 100)] = p.Field(alias="AMOUNT")
    key: p.SecretStr = p.Field(default=p.SecretStr(SECRET))


def record(random, depth=2):
    """Return a new class, and an instance."""
    if random.random() < 0.1:
        return Checked, Checked(AMOUNT=5)
    return random.choice([_model, _dataclass])(random, depth)


def state(value):
    """All that a value holds, with the types, including what ``==`` and ``repr()`` leave out."""
    if isinstance(value, p.BaseModel):
        names = list(type(value).model_fields)
        parts = [value.model_fields_set, value.model_extra, getattr(value, "_calls", None)]
    elif dataclasses.is_dataclass(value):
        names, parts = [field.name for field in dataclasses.fields(value)], []
    elif isinstance(value, dict | list | tuple):
        names, parts = [], list(value.items() if isinstance(value, dict) else value)
    else:
        return type(value), value, repr(sorted(value) if isinstance(value, set) else value)
    return type(value), [state(part) for part in parts + [getattr(value, n) for n in names]]
