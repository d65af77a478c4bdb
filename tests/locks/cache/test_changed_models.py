"""Cached model instances after a deploy has changed their model."""

import pickle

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
