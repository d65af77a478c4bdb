"""A handler receives what a plain DRF view receives, for generated serializers."""

import json
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import count
from pathlib import Path

import pytest
from django.contrib.auth.models import Group
from django.http import HttpResponse
from django.urls import path
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from rest_framework import serializers as s

from operations import submit
from tests.operations.definitions.declared import deploy, run, schema

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

urlpatterns = [path("groups/<int:pk>", lambda *_: HttpResponse(), name="group")]

TEXT = st.text(st.characters(codec="utf-8", exclude_characters="\x00"), max_size=5)
KEYS = TEXT | st.sampled_from(["$model", "$decimal", "$dict"])
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | FLOATS | TEXT,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=4,
)
GROUPS = {"queryset": Group.objects.all()}
PKS = st.sampled_from([901, 902])
INSTANTS = st.integers(0, 2**51).map(lambda n: datetime.fromtimestamp(n / 1e6, UTC).isoformat())
LEAVES = [
    (s.BooleanField, {}, st.sampled_from([True, False, "yes", 0])),
    (s.CharField, {"allow_blank": True}, TEXT | st.integers()),
    (s.EmailField, {}, st.just(" A@example.com")),
    (s.RegexField, {"regex": "^a"}, st.just("ab")),
    (s.SlugField, {}, st.just("a-b")),
    (s.URLField, {}, st.just("https://example.com/")),
    (s.UUIDField, {"format": "int"}, st.uuids().map(str)),
    (s.IPAddressField, {}, st.ip_addresses().map(str)),
    (s.FilePathField, {"path": str(Path(__file__).parent)}, st.just(__file__)),
    (s.IntegerField, {}, st.integers() | st.integers().map(str)),
    (s.BigIntegerField, {}, st.integers()),
    (s.FloatField, {}, FLOATS),
    (s.DecimalField, {"max_digits": 9, "decimal_places": 3}, st.decimals(-9, 9, places=2).map(str)),
    (s.DateTimeField, {"format": "%Y"}, INSTANTS),
    (s.DateField, {"input_formats": ["%d.%m.%Y"]}, st.just("29.02.2028")),
    (s.TimeField, {}, st.times().map(str)),
    (s.DurationField, {}, st.sampled_from(["-1 00:00:00.000001", "P3D", 90])),
    (s.ChoiceField, {"choices": [1, "b", Decimal("2.5")]}, st.sampled_from(["1", "b", "2.5"])),
    (s.MultipleChoiceField, {"choices": [1, 2]}, st.lists(st.integers(1, 2), max_size=3)),
    (s.JSONField, {}, JSON),
    (s.JSONField, {"binary": True}, JSON.map(json.dumps)),
    (s.HStoreField, {}, st.dictionaries(KEYS, TEXT, max_size=2)),
    (s.ModelField, {"model_field": Group._meta.get_field("name")}, TEXT),
    (s.PrimaryKeyRelatedField, GROUPS, PKS),
    (s.PrimaryKeyRelatedField, {**GROUPS, "many": True}, st.lists(PKS, max_size=3)),
    (s.SlugRelatedField, {**GROUPS, "slug_field": "name"}, PKS.map("g{}".format)),
    (s.HyperlinkedRelatedField, {**GROUPS, "view_name": "group"}, PKS.map("/groups/{}".format)),
]
DEFAULTS = st.sampled_from(["", None, 7, list, dict, Decimal("1.50"), lambda: date(2030, 1, 2)])
TRANSFORMS = st.sampled_from(
    [lambda _, v: [v], lambda _, v: (v, timedelta(1)), lambda _, v: {1: v}, lambda _, v: repr(v)]
)


@st.composite
def fields(draw, depth):
    """A field's class and options, and valid input for it."""
    form = draw(st.sampled_from(["leaf", "leaf", "list", "dict", "one", "many"][: 1 + 5 * depth]))
    if form == "leaf":
        cls, options, values = draw(st.sampled_from(LEAVES))
        return cls, options | {"allow_null": True}, draw(values)
    if form in ("one", "many"):
        cls, data = draw(schemas(depth - 1))
        return (cls, {}, data) if form == "one" else (cls, {"many": True}, [data, data])
    cls, options, data = draw(fields(depth - 1))
    child = {"child": cls(**options)}
    return (s.ListField, child, [data]) if form == "list" else (s.DictField, child, {"$k": data})


@st.composite
def schemas(draw, depth=2):
    attributes = {
        "hidden": s.HiddenField(default=draw(DEFAULTS)),
        "shown": s.ReadOnlyField(),
        "computed": s.SerializerMethodField(),
    }
    data = {}
    for name in ["zebra", "b", "ant"][: draw(st.integers(1, 3))]:
        cls, options, data[name] = draw(fields(depth))
        source = draw(st.sampled_from([None, f"{name}_", f"level{depth}.{name}"]))
        options = options | {"write_only": draw(st.booleans()), "source": source}
        if cls.__name__ == "Schema" and "many" not in options and draw(st.booleans()):
            options["source"] = "*"
        else:
            if draw(st.booleans()):
                attributes[f"validate_{name}"] = draw(TRANSFORMS)
            optional = draw(st.sampled_from([{}, {"required": False}, {"default": draw(DEFAULTS)}]))
            options |= optional
            if optional and draw(st.booleans()):
                del data[name]
        attributes[name] = cls(**options)
    if draw(st.booleans()):
        # Drops the first value and adds one.
        attributes["validate"] = lambda _, v: dict(list(v.items())[1:], count=len(v))
    return schema(**attributes), data


@pytest.mark.in_ci("20")
@pytest.mark.urls(__name__)
@pytest.mark.parametrize("examples", [20, 120])
def test_the_handler_receives_the_validated_data_of_plain_drf(database, broker, examples):
    Group.objects.bulk_create(Group(pk=pk, name=f"g{pk}") for pk in (901, 902))
    keys = map(str, count())

    def compare(serializer, data):
        plain = serializer(data=data)
        plain.is_valid(raise_exception=True)
        received, key = deploy(serializer), next(keys)
        id = submit("test.kind", key=key, data=data).operation["id"]
        assert run(id).state == "done"
        # The text also shows types, time zones, decimal places and order.
        assert repr(received) == repr([plain.validated_data])
        assert submit("test.kind", key=key, data=data).operation["id"] == id

    seeded = settings(derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))

    @settings(seeded, max_examples=5)
    @given(st.tuples(*(values for _, _, values in LEAVES)))
    def every_field(values):
        made = {f"f{n}": cls(allow_null=True, **more) for n, (cls, more, _) in enumerate(LEAVES)}
        compare(schema(**made), dict(zip(made, values, strict=True)))

    @settings(seeded, max_examples=examples)
    @given(schemas())
    def nested(case):
        compare(*case)

    every_field()
    nested()
