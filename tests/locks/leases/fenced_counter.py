"""A counter with a column for the fence, for tests that write under a lease."""

from typing import ClassVar

from django.db import connection, models


class FencedCounter(models.Model):
    objects: ClassVar[models.Manager[FencedCounter]] = models.Manager()

    value = models.BigIntegerField(default=0)
    fence = models.BigIntegerField(default=0)

    class Meta:
        app_label = "tests_locks"
        managed = False
        db_table = "tests_locks_counter"

    def __str__(self) -> str:
        return f"{self.value} (fence {self.fence})"


def new_counter() -> FencedCounter:
    """Create the table again, with one row."""
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE IF EXISTS tests_locks_counter")
        cursor.execute(
            "CREATE TABLE tests_locks_counter ("
            " id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,"
            " value bigint NOT NULL DEFAULT 0, fence bigint NOT NULL DEFAULT 0)"
        )
    return FencedCounter.objects.create()
