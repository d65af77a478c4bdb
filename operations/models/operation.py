"""The table of operations."""

from typing import ClassVar

from django.conf import settings
from django.db import models
from django.db.models import F, Func, Q
from django.db.models.fields.json import KeyTextTransform

from operations.choices import ONE_RUNNING_PER_RESOURCE, OPEN, State
from operations.models.id_field import OperationIdField
from operations.models.identity_field import IdentityField
from sekali import celery_kinds
from sekali.pinned_model import PinnedModel
from sekali.stored_call import StoredCall
from sekali.task_ids import task_id_of

# Statements spell these two the same way, in ``states.shared_sql`` and ``states.next_up``.
IS_READY = Q(finished_at__isnull=True, asleep=False) & ~Q(state="running")
HAS_ENDED = Q(finished_at__isnull=False)
NOT_DONE = HAS_ENDED & Q(state__in=("failed", "dead", "cancelled"))
TENANT = Func(
    template="COALESCE(owner_id::text, '') || ':' || scope", output_field=models.TextField()
)
# Which columns each state has.
_FITS_OPEN = Q(
    due_at__isnull=False, finished_at__isnull=True, result__isnull=True, error__isnull=True
) & (Q(state="pending") | (Q(state="running", epoch__isnull=False) & ~Q(claimed_by="")))
_FITS_ENDED = Q(due_at__isnull=True, finished_at__isnull=False) & (
    Q(state="done", error__isnull=True)
    | Q(state="cancelled", result__isnull=True)
    | ((Q(state="failed") | Q(state="dead")) & Q(result__isnull=True, error__isnull=False))
)


class Operation(PinnedModel):
    """One accepted request. Only ``operations.states`` writes these rows."""

    id = OperationIdField(primary_key=True, help_text="UUIDv7. A Celery task has its own id.")
    seq = IdentityField(help_text="Order of acceptance.")
    owner = models.ForeignKey(
        settings.AUTH_USER_MODEL,
        on_delete=models.SET_NULL,
        null=True,
        db_index=False,
        related_name="+",
        help_text="Empty for work that code starts, and after the user was deleted.",
    )
    kind = models.CharField(max_length=100)
    payload = models.JSONField()
    payload_revision = models.PositiveSmallIntegerField(default=1)
    resource = models.CharField(max_length=255, blank=True, default="")
    state = models.CharField(max_length=10, choices=State.choices)
    epoch = models.BigIntegerField(null=True, help_text="The fencing token of the last claim.")
    claimed_by = models.CharField(max_length=255, blank=True, default="")
    not_before = models.DateTimeField(help_text="No claim before this time.")
    # When the row's present wait ends, and others may take it up. It waits for its delay, for its
    # own message, for room in its rate, or, while it runs, for the worker that has the claim. A
    # time in the past says since when it has been due, and NULL that it has ended. Only
    # `not_before` holds back a claim.
    due_at = models.DateTimeField(null=True, help_text="When the dispatcher looks at it next.")
    sent_at = models.DateTimeField(
        null=True, help_text="When the message was sent last; empty: it must be sent."
    )
    effects_began = models.BooleanField(default=False)
    attempts = models.PositiveIntegerField(default=0)
    losses = models.PositiveIntegerField(default=0)
    bugs = models.PositiveIntegerField(default=0)
    deferrals = models.PositiveIntegerField(default=0)
    deferred_since = models.DateTimeField(null=True)
    deferred_why = models.TextField(
        blank=True, db_default="", help_text="What it waited for when it was deferred last."
    )
    precondition = models.JSONField(null=True)
    result = models.JSONField(null=True)
    returned = models.TextField(null=True, help_text="The result, with its types.")  # noqa: DJ001
    error = models.JSONField(null=True)
    request_id = models.CharField(max_length=128, blank=True, default="")
    traceparent = models.CharField(max_length=128, blank=True, default="")
    created_at = models.DateTimeField()
    started_at = models.DateTimeField(null=True, help_text="Start of the current or last attempt.")
    finished_at = models.DateTimeField(null=True)
    version = models.PositiveIntegerField(default=1)
    validated = models.TextField(null=True, help_text="The validated input, with its types.")  # noqa: DJ001
    scope = models.CharField(max_length=255, blank=True, db_default="")
    priority = models.SmallIntegerField(db_default=0, help_text="Higher ones start first.")
    run_after = models.DateTimeField(null=True, help_text="The start that the caller asked for.")
    asleep = models.BooleanField(db_default=False, help_text="Scheduled or suspended: no backlog.")
    parked = models.BooleanField(db_default=False, help_text="It waits for its resource.")
    unique_key = models.CharField(max_length=255, null=True, help_text="Cleared when it starts.")  # noqa: DJ001
    slot = models.IntegerField(db_default=0, help_text="Its place among those on its resource.")
    waiting = models.JSONField(null=True, help_text="What a suspended operation waits for.")
    progress = models.JSONField(null=True)
    cancel_requested = models.BooleanField(db_default=False)
    retry_base = models.IntegerField(db_default=0, help_text="Attempts before its latest step.")
    parent_step = models.BigIntegerField(null=True)
    captured = models.JSONField(null=True, help_text="What each middleware took from the caller.")
    on_failure = models.BooleanField(
        null=True, help_text="True: a failure creates another operation. False: it has done so."
    )
    expires_at = models.DateTimeField(null=True, help_text="The deadline for its first start.")
    rate_key = models.CharField(max_length=255, null=True)  # noqa: DJ001
    throttled = models.BooleanField(null=True, help_text="It waits for the rate of its key.")
    announced = models.BooleanField(null=True, help_text="Celery knows that this task has ended.")
    result_until = models.DateTimeField(null=True, help_text="When the result of a task is erased.")
    deployment = models.TextField(null=True, help_text="Who sends this call. Empty: anybody.")  # noqa: DJ001
    queue = models.TextField(null=True, help_text="The queue of a call's next message.")  # noqa: DJ001
    canvas = models.JSONField(null=True, help_text="A call's place among those linked to it.")
    unclaimed = models.SmallIntegerField(null=True, help_text="Messages taken without a claim.")
    batch_size = models.SmallIntegerField(null=True, help_text="The items in its last batch.")
    batch_limit = models.SmallIntegerField(null=True, help_text="The most in its next batch.")

    class Meta(PinnedModel.Meta):
        permissions: ClassVar = [
            ("cancel_any_operation", "Can cancel operations of others"),
            ("run_operation", "Can run operations now"),
            ("signal_operation", "Can send signals to operations"),
            ("rerun_operation", "Can run ended operations again"),
            ("start_operation", "Can call any task or operation by hand"),
        ]
        constraints: ClassVar = [
            # One constraint, since PostgreSQL reads each anew in every statement that writes a row.
            # With a function, each new connection would have to load PL/pgSQL.
            models.CheckConstraint(
                condition=_FITS_OPEN | _FITS_ENDED,
                name="operations_columns_fit_state",
            ),
            models.UniqueConstraint(
                fields=["resource", "slot"],
                condition=Q(state=State.RUNNING) & ~Q(resource=""),
                name=ONE_RUNNING_PER_RESOURCE,
            ),
            models.UniqueConstraint(
                fields=["kind", "unique_key"],
                condition=Q(unique_key__isnull=False)
                & ~Q(state__in=("done", "failed", "dead", "cancelled")),
                name="operations_one_per_unique_key",
            ),
        ]
        indexes: ClassVar = [
            # What workers pull, by priority and tenant; see ``states.next_up``.
            models.Index(
                F("kind"),
                F("parked"),
                F("priority") * -1,
                TENANT,
                F("seq"),
                F("due_at"),
                condition=IS_READY & Q(sent_at__isnull=True),
                name="operations_unsent",
            ),
            # The resources that operations wait for, and the first of each kind there.
            models.Index(
                fields=["resource", "kind", "-cancel_requested", "seq"],
                condition=Q(parked=True, finished_at__isnull=True),
                name="operations_parked_kinds",
            ),
            # What is in the broker.
            models.Index(
                fields=["kind", "sent_at"],
                condition=IS_READY & Q(sent_at__isnull=False),
                name="operations_in_broker",
            ),
            # The same for Celery tasks, by queue; see ``states.delivery``.
            models.Index(
                Func(template="COALESCE(deployment, '')", output_field=models.TextField()),
                Func(template="COALESCE(queue, '')", output_field=models.TextField()),
                F("priority"),
                F("due_at"),
                condition=IS_READY & Q(kind__startswith="celery:", sent_at__isnull=False),
                name="operations_in_queue",
            ),
            # Celery calls that are sent again and again; see ``states.delivery``.
            models.Index(
                fields=["kind"],
                condition=Q(finished_at__isnull=True, unclaimed__gte=3),
                name="operations_unclaimed",
            ),
            # The next operation on a resource.
            models.Index(
                F("resource"),
                F("priority") * -1,
                F("seq"),
                condition=IS_READY & ~Q(resource=""),
                name="operations_in_line",
            ),
            # What is scheduled or suspended. The admin filters these by kind and id.
            models.Index(
                fields=["due_at", "kind", "id"],
                condition=Q(asleep=True, finished_at__isnull=True),
                name="operations_sleepers",
            ),
            # The same by deployment and kind, and the Celery calls that are not published.
            # Only a statement with ``shared_sql.HAS_NO_MESSAGE`` can use this index.
            models.Index(
                Func(template="COALESCE(deployment, '')", output_field=models.TextField()),
                Func(
                    template="CASE WHEN asleep THEN 'asleep' WHEN parked THEN 'parked' ELSE '' END",
                    output_field=models.TextField(),
                ),
                F("kind"),
                F("due_at"),
                condition=Q(
                    Func(
                        template="(asleep OR starts_with(kind, 'celery:')) IS TRUE",
                        output_field=models.BooleanField(),
                    ),
                    finished_at__isnull=True,
                    sent_at__isnull=True,
                ),
                name="operations_without_message",
            ),
            # What waits for the rate of its key, in the order in which it gets room.
            models.Index(
                F("kind"),
                F("rate_key"),
                F("priority") * -1,
                F("seq"),
                condition=Q(throttled=True, finished_at__isnull=True),
                name="operations_throttled",
            ),
            # What can still expire.
            models.Index(
                fields=["expires_at"],
                condition=Q(expires_at__isnull=False, epoch__isnull=True, finished_at__isnull=True),
                name="operations_expiring",
            ),
            # The children of a step.
            models.Index(
                fields=["parent_step", "state"],
                condition=Q(parent_step__isnull=False),
                name="operations_children",
            ),
            # What runs. Only a statement with ``shared_sql.RUNNING`` can use this index. Otherwise
            # the planner would read all of it for one resource while it expects an empty table.
            models.Index(
                fields=["due_at"],
                condition=Q(due_at__isnull=False, state="running"),
                name="operations_running",
            ),
            # What runs on a resource, and the first dead one there. The state stands
            # before `seq`, so that each is found without reading the others.
            models.Index(
                F("resource"),
                F("state"),
                F("seq"),
                condition=Q(state__in=OPEN) | (Q(state=State.DEAD) & ~Q(resource="")),
                name="operations_open",
            ),
            # A client's list, newest first.
            models.Index(F("owner"), F("seq").desc(), name="operations_of_owner"),
            # The same list, of one kind or state; see ``operations.api.operation_filter``. Only a
            # statement that names an owner can use it. Otherwise the planner would read from it all
            # operations in one state, to claim a single one, while it expects an empty table.
            models.Index(
                F("owner"),
                F("kind"),
                F("state"),
                F("seq").desc(),
                condition=Q(owner__isnull=False),
                name="operations_list",
            ),
            # For the admin. Each change of state writes to every index that covers the row, so
            # these cover only ended operations where they can.
            models.Index(
                fields=["kind", "id"], condition=HAS_ENDED & Q(state="done"), name="operations_done"
            ),
            models.Index(
                fields=["state", "id", "kind"], condition=NOT_DONE, name="operations_not_done"
            ),
            models.Index(
                fields=["resource"],
                condition=HAS_ENDED & ~Q(resource=""),
                name="operations_ended_on",
            ),
            models.Index(
                fields=["request_id"], condition=~Q(request_id=""), name="operations_of_request"
            ),
            models.Index(
                fields=["due_at"],
                condition=Q(asleep=True, waiting__isnull=False),
                name="operations_suspended",
            ),
            # What is left to do after the end of a Celery task; see ``states.announcements``.
            models.Index(
                fields=["finished_at"],
                condition=Q(
                    announced__isnull=True,
                    kind__startswith="celery:",
                    state__in=("dead", "cancelled"),
                ),
                name="operations_unannounced",
            ),
            models.Index(
                fields=["result_until"],
                condition=Q(result_until__isnull=False, returned__isnull=False),
                name="operations_kept_results",
            ),
            # Ended tasks that still have their arguments; see ``states.task_payloads``.
            models.Index(
                fields=["kind", "finished_at"],
                condition=Q(
                    finished_at__isnull=False,
                    payload__celery__has_key="delivery_info",
                    state__in=("done", "failed"),
                ),
                name="operations_kept_arguments",
            ),
            # The same in any ended state, newest first; see ``celery.operators.finding``.
            models.Index(
                fields=["id"],
                condition=Q(finished_at__isnull=False, payload__celery__has_key="delivery_info"),
                name="operations_searchable",
            ),
            # The calls of a canvas and of a group; see ``celery.calls.places``.
            models.Index(
                KeyTextTransform("id", "canvas"),
                F("seq"),
                condition=Q(canvas__isnull=False),
                name="operations_of_canvas",
            ),
            models.Index(
                KeyTextTransform("group", "canvas"),
                condition=Q(canvas__isnull=False),
                name="operations_of_group",
            ),
        ]

    def __str__(self) -> str:
        return f"{self.kind} {self.id}"

    @property
    def is_open(self) -> bool:
        return self.state in OPEN

    @property
    def task_id(self) -> str | None:
        """The id that Celery's ``AsyncResult`` has; None unless this is the call of a task."""
        if not celery_kinds.is_task(self.kind):
            return None
        return str(StoredCall(self.payload).task_id or task_id_of(self.pk))


class Heartbeat(PinnedModel):
    """Extends a claim beyond the ``due_at`` of its operation.

    It has its own row because a handler at REPEATABLE READ cannot settle a row that has changed.
    """

    operation = models.UUIDField(primary_key=True)
    claimed_by = models.CharField(max_length=255)
    expires_at = models.DateTimeField()

    def __str__(self) -> str:
        return self.claimed_by
