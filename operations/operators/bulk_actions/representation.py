"""The serializers of bulk actions, for the REST API and for commands with ``--json``."""

from typing import Any

from drf_spectacular.utils import extend_schema_field
from rest_framework import serializers

from operations.formats.choices import RunAction, RunState
from operations.models import ReplayRun
from operations.operators.bulk_actions.run_results import not_succeeded
from operations.operators.bulk_actions.shown import shown_filter


@extend_schema_field(serializers.ChoiceField(RunState.choices), component_name="RunStateEnum")
class _RunStateField(serializers.CharField):
    pass


class RunRepresentation(serializers.Serializer[Any]):
    """A replay run with its progress."""

    id = serializers.IntegerField()
    action = serializers.ChoiceField(RunAction.choices)
    state = _RunStateField()
    pause_reason = serializers.CharField(help_text="Why the run is paused.")
    filter = serializers.DictField(child=serializers.CharField())
    author = serializers.CharField(source="author_name")
    reason = serializers.CharField()
    force = serializers.BooleanField()
    canary = serializers.IntegerField()
    rate = serializers.FloatField(help_text="Maximum dead letters per second.")
    failure_limit = serializers.FloatField()
    collected = serializers.BooleanField(help_text="The total is known.")
    total = serializers.IntegerField()
    waiting = serializers.IntegerField()
    in_progress = serializers.IntegerField()
    succeeded = serializers.IntegerField()
    refused = serializers.IntegerField()
    postponed = serializers.IntegerField(help_text="Due later. The run does not wait for them.")
    failed = serializers.IntegerField(help_text="Failed again, and have a new dead letter.")
    skipped = serializers.IntegerField()
    created_at = serializers.DateTimeField()
    starts_at = serializers.DateTimeField(help_text="Until then, cancelling undoes the decision.")
    finished_at = serializers.DateTimeField(allow_null=True)

    def to_representation(self, instance: ReplayRun) -> Any:
        data = super().to_representation(instance)
        return data | {"filter": shown_filter(data["filter"])}


class ResultRepresentation(serializers.Serializer[Any]):
    """Dead letters of a run that have not succeeded, for one reason."""

    state = serializers.CharField(
        help_text="``failed``, ``postponed``, ``refused`` or ``skipped``."
    )
    why = serializers.CharField(help_text="The new error, or what else has happened.")
    number = serializers.IntegerField()
    example = serializers.IntegerField(help_text="One of these dead letters.")
    group = serializers.CharField(help_text="The signature of the new ones.")


class RunDetails(RunRepresentation):
    """One run, with the causes of what has not succeeded."""

    not_succeeded = serializers.SerializerMethodField(help_text="The most frequent causes.")

    @extend_schema_field(ResultRepresentation(many=True))
    def get_not_succeeded(self, run: ReplayRun) -> Any:
        return [result._asdict() for result in not_succeeded(run)]
