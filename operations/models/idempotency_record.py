"""Idempotency keys."""

from typing import ClassVar

from django.conf import settings
from django.db import models
from django.db.models import Q

from operations.formats import celery_kinds
from operations.models.array_field import ArrayField
from operations.models.operation import Operation
from operations.models.user_field import UserField
from sekali.pinned_model import PinnedModel

#: The name of the unique constraint that alone decides whether a user's idempotency key is new.
ONE_OPERATION_PER_KEY = "operations_one_operation_per_key"


class IdempotencyRecord(PinnedModel):
    """An idempotency key, and the call that it has created.

    The response to a duplicate request is made from the call, and is not stored here. A key is
    known as long as its row exists: ``expires_at`` only tells when the row may be pruned.
    """

    owner = UserField(
        settings.AUTH_USER_MODEL, models.CASCADE, null=True, db_index=False, related_name="+"
    )
    #: If an idempotency key has a scope or has no owner, this column holds ``<owner>:<scope>``, and
    #: the column ``owner`` is NULL.
    scope = models.TextField(blank=True, db_default="")
    #: Nothing reads the elements, so a new record gets an empty array.
    former_scopes = ArrayField(
        models.TextField(), null=True, help_text="NULL: the scope may lack the tenant."
    )
    kind = models.CharField(max_length=100)
    key = models.CharField(max_length=255)
    token_hash = models.TextField(  # noqa: DJ001
        null=True, help_text="Which of the user's tokens has sent the key."
    )
    fingerprint = models.CharField(max_length=64, help_text="SHA-256 of the canonical input.")
    fingerprint_version = models.PositiveSmallIntegerField()
    operation = models.OneToOneField(Operation, on_delete=models.PROTECT, related_name="record")
    replays = models.PositiveIntegerField(default=0)
    replayed_at = models.DateTimeField(null=True, help_text="The last repeated request.")
    created_at = models.DateTimeField()
    expires_at = models.DateTimeField()

    class Meta(PinnedModel.Meta):
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["owner", "kind", "key"], name=ONE_OPERATION_PER_KEY),
            models.UniqueConstraint(
                fields=["scope", "kind", "key"],
                condition=Q(owner__isnull=True),
                name="operations_one_operation_per_scoped_key",
            ),
        ]
        indexes: ClassVar = [
            models.Index(fields=["expires_at"], name="operations_key_expiry"),
            models.Index(fields=["key"], name="operations_key"),
        ]

    def __str__(self) -> str:
        return f"{celery_kinds.task_name(self.kind)} {self.key}"
