"""The progress of Celery's chords. Only ``operations.store.ending.chords`` writes these rows.

A *part* is one call in a chord's header. The *body* is called once all parts have succeeded.
"""

from typing import ClassVar

from django.db import models

from sekali.pinned_model import PinnedModel


class Chord(PinnedModel):
    """Counts how many calls in a chord's header have ended.

    The row exists from the end of the first such call until none of them can run again.
    """

    id = models.UUIDField(primary_key=True)
    canvas = models.TextField()
    task = models.TextField(help_text="A part's task, whose application sends the body.")
    deployment = models.TextField(null=True)  # noqa: DJ001
    state = models.TextField(db_default="counting", help_text="counting, failed, sending or sent")
    size = models.IntegerField(null=True, help_text="Only the last part of the header knows it.")
    added = models.IntegerField(db_default=0, help_text="Parts from add_to_chord().")
    ended = models.IntegerField(db_default=0)
    succeeded = models.IntegerField(db_default=0)
    body = models.BinaryField(null=True, help_text="Its signature, until it is sent.")
    serializer = models.TextField(help_text="That of the body.")
    context = models.JSONField(null=True, help_text="What the body inherits from a part.")
    due_at = models.DateTimeField(help_text="When the dispatcher looks at it next.")

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        indexes: ClassVar = [
            models.Index(fields=["due_at"], name="operations_chords_due"),
            models.Index(fields=["canvas"], name="operations_chords_of_canvas"),
        ]

    def __str__(self) -> str:
        return str(self.id)


class ChordPart(PinnedModel):
    """The outcome of one call in a chord's header. The row is deleted when the body is sent."""

    id = models.BigAutoField(primary_key=True)
    chord = models.UUIDField()
    position = models.IntegerField()
    task_id = models.TextField()
    succeeded = models.BooleanField()
    repaired = models.BooleanField(db_default=False, help_text="It had failed before.")
    result = models.BinaryField(null=True, help_text="As the result backend encodes it.")
    result_until = models.DateTimeField(null=True, help_text="When forget() was called.")

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        indexes: ClassVar = [
            models.Index(fields=["task_id"], name="operations_parts_of_task"),
            models.Index(
                fields=["result_until"],
                condition=models.Q(result_until__isnull=False),
                name="operations_parts_to_erase",
            ),
        ]
        constraints: ClassVar = [
            models.UniqueConstraint(
                fields=["chord", "position", "task_id"], name="operations_one_ending_per_part"
            )
        ]

    def __str__(self) -> str:
        return self.task_id
