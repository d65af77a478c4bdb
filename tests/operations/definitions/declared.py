"""A kind that tests declare with other options each time."""

import uuid
from typing import Any

from django.db.models.functions import Now
from rest_framework import serializers

from operations import operation
from operations.definitions import Kind, registry
from operations.engine.attempts.executor import execute
from operations.models import Operation


class Inner(serializers.Serializer[Any]):
    depth = serializers.IntegerField(default=1)


class Input(serializers.Serializer[Any]):
    name = serializers.CharField()
    count = serializers.IntegerField(default=1)
    ratio = serializers.FloatField(required=False)
    tags = serializers.ListField(child=serializers.CharField(), default=list)
    inner = Inner(required=False)
    anything = serializers.JSONField(required=False, allow_null=True)
    client_time = serializers.CharField(required=False)


def declare(name: str = "test.kind", **options: Any) -> Kind:
    operation(name, serializer=Input, **options)(lambda *_: None)
    return registry.get(name)


def deploy(serializer, handler=None, name="test.kind", **options):
    """Declare the kind, in place of an earlier version. Return the list of what it receives."""
    received = []
    for old in (name, *options.get("aliases", ())):
        registry._kinds.pop(old, None)
    handler = handler or (lambda _claim, data: received.append(data))
    operation(name, serializer=serializer, **options)(handler)
    return received


def schema(**attributes):
    return type("Schema", (serializers.Serializer,), attributes)


def run(id):
    """Make one attempt, and return the row."""
    Operation.objects.filter(pk=id).update(not_before=Now())
    execute(uuid.UUID(str(id)), Operation.objects.get(pk=id).kind, process="test/1")
    return Operation.objects.get(pk=id)
