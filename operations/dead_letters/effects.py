"""What a discard does with the changes that a dead operation has committed."""

from operations.kinds import UnknownKind, registry


def on_discard(kind_name: str) -> str:
    """A sentence for the operator, in which "them" stands for the effects."""
    try:
        kind = registry.get(kind_name)
    except UnknownKind:
        return "This version does not know the kind, and cannot discard it."
    if kind.compensates:
        return "A compensation cannot be discarded."
    if kind.compensate:
        return "A discard runs the kind's compensation to undo them."
    return "A discard leaves them in place, because the kind has no compensation."
