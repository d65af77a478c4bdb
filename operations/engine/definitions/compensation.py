"""Builds the operation that runs ``compensate=``, to undo the effects of a discarded call."""

from operations.definitions.kind import Handler
from operations.engine.definitions.kind import OperationKind
from operations.formats.names import COMPENSATION_SUFFIX


def compensation_of(kind: OperationKind, compensate: Handler) -> OperationKind:
    """Return the operation that runs ``compensate``, with the limits and retries of ``kind``.

    It declares no resource, because a discard gives the compensation the dead call's resource.
    """
    from operations.definitions.own_serializers import CompensationPayload  # noqa: PLC0415  (``drf``)

    # A compensation has no value for ``per``.
    limited_by = "" if kind.has_per else kind.limited_by
    return kind.follow_up(
        COMPENSATION_SUFFIX,
        handler=compensate,
        serializer=CompensationPayload,
        atomic=False,
        concurrency=kind.concurrency,
        dependencies=kind.dependencies,
        limited_by=limited_by,
        rate=kind.rate if limited_by else "",
        autoretry_for=kind.autoretry_for,
        max_retries=kind.max_retries,
        retries_bugs=kind.retries_bugs,
        retry_backoff=kind.retry_backoff,
        retry_jitter=kind.retry_jitter,
        soft_time_limit=kind.soft_time_limit,
        time_limit=kind.time_limit,
        key_retention=kind.key_retention,
        # Revision 2 added ``done_by_hand``. A worker that knows only revision 1 doesn't run such a
        # call.
        payload_revision=2,
        compensates=kind.name,
    )
