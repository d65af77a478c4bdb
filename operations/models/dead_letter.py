"""Dead letters: the failures that an operator must replay or discard."""

from typing import ClassVar

from django.conf import settings
from django.db import models
from django.db.models import Q

from operations.formats.choices import UNSETTLED, Category, LetterState, LinksSent
from operations.models.operation import Operation
from operations.models.user_field import UserField
from sekali.pinned_model import PinnedModel


class DeadLetter(PinnedModel):
    """What an operator must decide about: a dead call, or a message that belongs to no call."""

    operation = models.ForeignKey(
        Operation, on_delete=models.PROTECT, null=True, related_name="letters"
    )
    body = models.BinaryField(null=True, help_text="The raw message, if it has no operation.")
    headers = models.JSONField(null=True)
    queue = models.CharField(max_length=255, blank=True, default="")
    message_id = models.CharField(
        max_length=100,
        blank=True,
        db_default="",
        help_text="Identifies the message, so that it is recorded once.",
    )
    kind = models.CharField(max_length=100, blank=True, default="")
    idempotency_key = models.CharField(max_length=255, blank=True, default="")
    attempts = models.PositiveIntegerField(default=0)
    first_processed_at = models.DateTimeField(null=True)
    last_processed_at = models.DateTimeField(null=True)
    category = models.CharField(max_length=12, choices=Category.choices)
    dependency = models.CharField(max_length=100, blank=True, default="")
    error_type = models.CharField(max_length=200, blank=True, default="")
    message = models.TextField(blank=True, default="")
    traceback = models.TextField(blank=True, default="")
    signature = models.CharField(max_length=64)
    state = models.CharField(max_length=10, choices=LetterState.choices)
    created_at = models.DateTimeField()
    decided_by = UserField(
        settings.AUTH_USER_MODEL, on_delete=models.SET_NULL, null=True, related_name="+"
    )
    decided_at = models.DateTimeField(null=True)
    reason = models.TextField(blank=True, default="")
    replaced_payload = models.JSONField(
        null=True, help_text="The payload before an edit, or before a retry changed it."
    )
    function_finished = models.BooleanField(
        null=True, help_text="True: its writes have stayed, and a replay runs it again."
    )
    links_sent = models.CharField(
        max_length=4,
        choices=LinksSent.choices,
        blank=True,
        db_default="",
        help_text="Empty unless the function had finished, and has links.",
    )

    class Meta(PinnedModel.Meta):
        permissions: ClassVar = [
            ("replay_deadletter", "Can replay dead letters"),
            ("discard_deadletter", "Can discard dead letters"),
            ("view_sensitive", "Can see personal data of operations and dead letters"),
        ]
        constraints: ClassVar = [
            models.CheckConstraint(
                condition=Q(state__in=LetterState.values), name="operations_letter_state_is_known"
            ),
            models.CheckConstraint(
                condition=Q(category__in=Category.values),
                name="operations_letter_category_is_known",
            ),
            models.UniqueConstraint(
                fields=["operation"],
                condition=Q(state__in=UNSETTLED),
                name="operations_one_unsettled_letter",
            ),
            models.UniqueConstraint(
                fields=["message_id"],
                condition=~Q(message_id=""),
                name="operations_one_letter_a_message",
            ),
        ]
        indexes: ClassVar = [
            models.Index(fields=["state", "-id"], name="operations_letters_of_state"),
            models.Index(fields=["signature", "-id"], name="operations_letters_of_group"),
            # Finds the dead letters of one task or operation among those with the same error
            # signature. The check of a group's cause looks at each ``kind`` separately.
            models.Index(fields=["signature", "kind", "state"], name="operations_letters_of_cause"),
        ]

    def __str__(self) -> str:
        return f"Dead letter {self.pk}"
