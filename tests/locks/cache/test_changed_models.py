"""Cached model instances after a deploy has changed their model, or upgraded Django."""

import pickle
from decimal import Decimal

import django
import pytest
from django.db import models

from locks.cache import signed_pickle
from tests.lab.scripted.models import Counter
from tests.locks.cache.cached_function import declare


@pytest.mark.parametrize(
    ("change", "loads"), [("none", 1), ("removed", 1), ("added", 2), ("retyped", 2)]
)
def test_a_new_or_retyped_field_makes_a_miss(cache_server, own_entries, monkeypatch, change, loads):
    row, calls = Counter(name="a", value=1), []
    read = declare(lambda: calls.append(1) or {"rows": [row]})
    fields = Counter._meta.concrete_fields
    others = [field for field in fields if field.name != "value"]
    text = models.TextField()
    text.set_attributes_from_name("value" if change == "retyped" else "note")
    earlier = {"removed": [*fields, text], "added": others, "retyped": [*others, text]}
    with monkeypatch.context() as release:
        release.setattr(Counter._meta, "concrete_fields", earlier.get(change, fields))
        read()
    assert (read()["rows"][0].value, read()["rows"][0].value, len(calls)) == (1, 1, loads)


def test_a_release_that_stores_no_fields_shares_its_values(settings):
    row = Counter(name="a\n", value=7)
    assert pickle.loads(signed_pickle.dumps("key", row)[32:]).value == 7  # noqa: S301
    plain = pickle.dumps(row)
    signature = signed_pickle._signature(settings.SECRET_KEY, "key", plain)
    assert signed_pickle.loads("key", signature + plain).value == 7


def pickled_by(version):
    with pytest.MonkeyPatch.context() as release:
        release.setattr(django, "__version__", version)
        return pickle.dumps(Counter(name="a"))


@pytest.fixture
def loads_across(database, cache_server, own_entries, monkeypatch):
    """Counts the loads of three reads, with a change of Django's version after the first."""

    def count(value, old="6.0.4", new="6.1"):
        calls = []
        read = declare(lambda: calls.append(1) or value())
        for version in old, new, new:
            monkeypatch.setattr(django, "__version__", version)
            read()
        return len(calls)

    return count


WITH_MODELS = {
    "instance": lambda: Counter(name="a"),
    "empty QuerySet": Counter.objects.none,
    "values": lambda: Counter.objects.values("name"),
    "nested": lambda: {"padding": "x" * 70_000, "rows": [Counter(name="a"), Counter(name="b")]},
    "after the version": lambda: (django.__version__, Counter(name="a")),
    "with the new version as data": lambda: (Decimal("6.1"), Counter(name="a")),
    "with an old pickle as data": lambda: Counter(name=pickled_by("4.2")),
}


@pytest.mark.parametrize("value", WITH_MODELS.values(), ids=WITH_MODELS)
def test_models_of_another_feature_release_are_a_miss(loads_across, value):
    assert loads_across(value) == 2


@pytest.mark.parametrize(
    "value", [None, "_django_version", {"_django_version": "6.0.4"}, [Decimal(1)], Counter]
)
def test_other_values_stay_hits_after_an_upgrade(loads_across, value):
    assert loads_across(lambda: value) == 1


@pytest.mark.filterwarnings("ignore:Pickled model instance:RuntimeWarning")
@pytest.mark.parametrize(
    ("old", "new", "loads"),
    [("6.1", "6.1.2", 1), ("6.1rc1", "6.1", 1), ("6.1", "6.0.4", 2), ("6.1", "6.10", 2)],
)
def test_only_the_feature_release_counts(loads_across, old, new, loads):
    assert loads_across(WITH_MODELS["instance"], old, new) == loads


def test_without_that_rule_the_old_instance_is_served(loads_across, monkeypatch):
    monkeypatch.setattr(signed_pickle, "_has_models_of_another_django", lambda _: False)
    with pytest.warns(RuntimeWarning, match="Pickled model instance"):
        assert loads_across(WITH_MODELS["instance"]) == 1
