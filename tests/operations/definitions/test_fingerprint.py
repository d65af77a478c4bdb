"""Which requests count as the same."""

import pytest
from rest_framework import serializers

from operations import KeyReused, submit
from tests.operations.definitions.declared import Input, declare, deploy

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.usefixtures("own_kinds")]


def is_replay(data):
    return submit("test.kind", key="k", data=data).replayed


SAME = [
    ({"name": "a", "count": 2}, {"count": 2, "name": "a"}),
    ({"name": "a"}, {"name": "a", "count": 1}),
    ({"name": "a"}, {"name": "a", "tags": []}),
    ({"name": "a", "count": 2}, {"name": "a", "count": "2"}),
    ({"name": "a", "count": 2}, {"name": "a", "count": 2.0}),
    ({"name": "a", "ratio": 1}, {"name": "a", "ratio": 1.0}),
    ({"name": "a", "anything": {"x": 1, "y": 2}}, {"name": "a", "anything": {"y": 2.0, "x": 1}}),
    ({"name": "a", "inner": {}}, {"name": "a", "inner": {"depth": 1}}),
    ({"name": "a", "client_time": "now"}, {"name": "a", "client_time": "later"}),
]
OTHER = [
    ({"name": "a"}, {"name": "b"}),
    ({"name": "a"}, {"name": "a", "count": 2}),
    ({"name": "a", "tags": ["x", "y"]}, {"name": "a", "tags": ["y", "x"]}),
    ({"name": "a", "anything": 1}, {"name": "a", "anything": "1"}),
    ({"name": "a", "anything": [1, 2]}, {"name": "a", "anything": [2, 1]}),
    ({"name": "a", "anything": None}, {"name": "a"}),
    ({"name": "a", "anything": True}, {"name": "a", "anything": 1}),
    ({"name": "a", "inner": {"depth": 2}}, {"name": "a", "inner": {}}),
    ({"name": "é"}, {"name": "e\u0301"}),
]


@pytest.mark.quick
@pytest.mark.parametrize(("one", "two"), [*SAME, *(pair[::-1] for pair in SAME)])
def test_a_request_with_the_same_meaning_is_a_replay(one, two):
    declare(incidental=["client_time"])
    assert not is_replay(one)
    assert is_replay(two)


@pytest.mark.quick
@pytest.mark.parametrize(("one", "two"), [*OTHER, *(pair[::-1] for pair in OTHER)])
def test_a_request_with_other_values_is_refused(one, two):
    declare()
    assert not is_replay(one)
    with pytest.raises(KeyReused):
        is_replay(two)


@pytest.mark.parametrize("data", [{"name": "a"}, {"name": "a", "count": 1}])
@pytest.mark.parametrize(
    "change",
    [
        {"colour": serializers.CharField(default="red")},
        {"colour": serializers.CharField()},
        {"count": serializers.IntegerField(default=2)},
        {"count": None},
    ],
)
def test_a_deploy_does_not_turn_a_replay_into_an_error(data, change):
    declare()
    assert not is_replay(data)
    deploy(type("Later", (Input,), dict(change)))
    assert is_replay(data)
