"""The serializers of dead letters, for the REST API and for commands with ``--json``."""

import json
from collections.abc import Sequence
from typing import Any

from django.db.models import QuerySet
from drf_spectacular.utils import extend_schema_field
from rest_framework import serializers

from operations.definitions.hidden import Filter
from operations.formats.choices import Category, LetterState
from operations.models import Attempt, DeadLetter, LetterGroup
from operations.observability.redaction import HIDDEN
from operations.operators import listed_calls
from operations.operators.dead_letters import effects
from operations.store.ending import dependency_names

#: How many bytes of an unreadable message's body are shown.
BODY_LIMIT = 4_000


# Give the enum a name. Otherwise drf-spectacular would warn every project about several fields
# named ``state``.
@extend_schema_field(serializers.ChoiceField(LetterState.choices), component_name="LetterStateEnum")
class _LetterStateField(serializers.CharField):
    pass


class LetterSummary(serializers.Serializer[Any]):
    """A dead letter in a list."""

    id = serializers.IntegerField()
    state = _LetterStateField()
    category = serializers.ChoiceField(Category.choices)
    kind = serializers.CharField()
    dependency = serializers.CharField()
    error_type = serializers.CharField()
    message = serializers.CharField()
    group = serializers.CharField(source="signature", help_text="The signature of its group.")
    operation = serializers.UUIDField(source="operation_id", allow_null=True)
    task_id = serializers.CharField(
        source="operation.task_id",
        default=None,
        allow_null=True,
        help_text="Celery's id for the call of a task.",
    )
    owner = serializers.CharField(
        source="operation.owner.get_username",
        default=None,
        allow_null=True,
        help_text="Who owns the operation.",
    )
    attempts = serializers.IntegerField()
    created_at = serializers.DateTimeField()
    decided_at = serializers.DateTimeField(allow_null=True)
    decided_by = serializers.CharField(
        source="decided_by.get_username", default=None, allow_null=True
    )
    reason = serializers.CharField()
    function_finished = serializers.BooleanField(
        allow_null=True,
        help_text="True if its writes have stayed and a replay would repeat them. Otherwise null.",
    )
    links_sent = serializers.CharField(
        help_text="`all`, `some` or `none`, if that function is a task with links."
    )

    def to_representation(self, instance: DeadLetter) -> Any:
        data, hidden = super().to_representation(instance), Filter.of(instance.operation)
        for part in (data, *data.get("history", ())):
            part["message"] = hidden.text(part["message"])
            part["dependency"] = dependency_names.shown(part["dependency"], hidden.text)
        if "traceback" in data:
            data["traceback"] = hidden.traceback(data["traceback"])
        return data

    @staticmethod
    def rows(letters: QuerySet[DeadLetter]) -> QuerySet[DeadLetter]:
        """Make the queryset load the relations that this serializer shows, but no large columns."""
        of_call = (f"operation__{name}" for name in listed_calls.LARGE)
        return letters.select_related("operation__owner", "decided_by").defer(
            "traceback", "body", "headers", "replaced_payload", *of_call
        )

    @classmethod
    def listed(cls, letters: Sequence[DeadLetter]) -> Any:
        """Return the data of a list's page, whose dead letters come from :meth:`rows`."""
        listed_calls.load(letter.operation for letter in letters)
        return cls(letters, many=True).data


class AttemptRepresentation(serializers.ModelSerializer[Attempt]):
    class Meta:
        model = Attempt
        fields = (
            "started_at",
            "finished_at",
            "outcome",
            "category",
            "dependency",
            "error_type",
            "message",
            "worker",
        )

    def to_representation(self, instance: Attempt) -> Any:
        return super().to_representation(instance) | {"error_type": instance.shown_error_type}


class LetterDetails(LetterSummary):
    """One dead letter. ``context["sensitive"]``: whether personal data may be shown."""

    idempotency_key = serializers.CharField()
    request_id = serializers.CharField(
        source="operation.request_id", default="", help_text="Finds the request in the logs."
    )
    deaths = serializers.SerializerMethodField(
        help_text="How many dead letters the operation has had, with this one."
    )
    effects_began = serializers.BooleanField(source="operation.effects_began", default=False)
    effects_unknown = serializers.SerializerMethodField(
        help_text="It is not atomic, so it may have had effects although none are recorded."
    )
    payload = serializers.SerializerMethodField(
        help_text="The input of the operation, without secrets. Personal fields need a permission."
    )
    replaced_payload = serializers.SerializerMethodField(
        help_text="The earlier input, if an operator's edit or a task's retry has changed it."
    )
    fingerprint = serializers.CharField(
        source="operation.record.fingerprint", default="", help_text="Of the client's request."
    )
    body = serializers.SerializerMethodField(
        help_text="The raw message, if no worker could read it."
    )
    traceback = serializers.CharField()
    history = serializers.SerializerMethodField(help_text="The latest attempts, newest first.")

    def get_effects_unknown(self, letter: DeadLetter) -> bool:
        return letter.operation is not None and effects.are_unknown(letter.operation)

    def get_deaths(self, letter: DeadLetter) -> int:
        if letter.operation is None:
            return 1
        return letter.operation.letters.filter(pk__lte=letter.pk).count()

    @extend_schema_field(serializers.JSONField(allow_null=True))
    def get_payload(self, letter: DeadLetter) -> Any:
        return self._shown(letter, letter.operation.payload if letter.operation else None)

    @extend_schema_field(serializers.JSONField(allow_null=True))
    def get_replaced_payload(self, letter: DeadLetter) -> Any:
        return self._shown(letter, letter.replaced_payload)

    def get_body(self, letter: DeadLetter) -> str | None:
        if letter.body is None:
            return None
        if not self.context.get("sensitive"):
            return HIDDEN
        return bytes(letter.body[:BODY_LIMIT]).decode("utf-8", "backslashreplace")

    @extend_schema_field(AttemptRepresentation(many=True))
    def get_history(self, letter: DeadLetter) -> Any:
        if letter.operation is None:
            return []
        attempts = letter.operation.history.order_by("-epoch")
        return AttemptRepresentation(attempts[:50], many=True).data

    def _shown(self, letter: DeadLetter, payload: Any) -> Any:
        if not isinstance(payload, dict):
            return payload
        personal = bool(self.context.get("sensitive"))
        shown = Filter.of(letter.operation, payload).payload(personal=personal)
        return {name: _writable(value) for name, value in shown.items()}


def _writable(value: Any) -> Any:
    """Return the value, or its JSON text if a response can't hold the value, as with NaN."""
    try:
        json.dumps(value, allow_nan=False, ensure_ascii=False).encode()
    except ValueError:
        return json.dumps(value)
    return value


class GroupRepresentation(serializers.ModelSerializer[LetterGroup]):
    """The dead letters of one cause."""

    assignee = serializers.CharField(source="assignee.get_username", default=None, allow_null=True)

    class Meta:
        model = LetterGroup
        fields = (
            "signature",
            "category",
            "error_type",
            "dependency",
            "message",
            "kinds",
            "open",
            "total",
            "first_seen",
            "last_seen",
            "assignee",
            "note",
            "muted_until",
        )
