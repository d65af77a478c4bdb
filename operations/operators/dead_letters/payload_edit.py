"""Builds a dead call's new payload, after an operator has edited it or undone effects by hand."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from operations.calling.middleware import chain
from operations.definitions import Kind, Payload, UnknownKind, drf, registry
from operations.definitions.payload import Input, revalidate
from operations.definitions.serializer_fields import MISMATCH
from operations.errors import BadPayload, NotReady
from operations.formats.stored_call import StoredCall
from operations.models import DeadLetter
from operations.operators.dead_letters import effects
from operations.operators.dead_letters.skip_reasons import CannotReplay


def edited(letter: DeadLetter, data: dict[str, Any]) -> Payload:
    """Validate a dead call's new payload with the current serializer, and return it.

    :param data: the whole payload, as a client sends it
    :raises CannotReplay: the payload of this call cannot be changed
    :raises rest_framework.exceptions.ValidationError: errors by field
    """
    return _checked(editable_kind(letter), letter, data)


def editable_kind(letter: DeadLetter) -> Kind:
    """Return the :class:`Kind` of a dead call whose payload may be changed.

    :raises CannotReplay: the payload may not be changed
    """
    kind = _kind_of(letter)
    assert letter.operation is not None
    if kind.compensates:
        raise CannotReplay(
            "The payload of a compensation cannot be edited. If its effects are undone by hand, "
            "settle it."
        )
    if letter.operation.effects_began:
        raise CannotReplay(
            "The call has had effects, which belong to its payload. Discard it, and submit "
            f"a new one. {effects.on_discard(kind.name)}"
        )
    return kind


def settled_by_hand(letter: DeadLetter, reference: str) -> Payload:
    """Return the payload with which a dead compensation undoes only changes in the database.

    :param reference: proof that a person has undone the external effects, e.g. a support ticket
    :raises CannotReplay: the call is not a compensation
    :raises rest_framework.exceptions.ValidationError: the reference is missing or too long
    """
    kind = _kind_of(letter)
    assert letter.operation is not None
    if not kind.compensates:
        raise CannotReplay("Only a compensation can be settled by hand. Discard the operation.")
    if not reference.strip():
        raise drf.ValidationError({"done_by_hand": ["Enter a reference, such as a ticket number."]})
    return _checked(kind, letter, {**letter.operation.payload, "done_by_hand": reference})


def differences(old: Payload, new: Payload) -> list[tuple[str, Any, Any]]:
    """Return ``(name, old value, new value)`` for each changed field. A missing value is None."""
    names = [*old, *(name for name in new if name not in old)]
    return [(n, old.get(n), new.get(n)) for n in names if repr(old.get(n)) != repr(new.get(n))]


@contextmanager
def fitting() -> Iterator[None]:
    """Turn the block's errors about arguments that don't fit a task into :class:`CannotReplay`."""
    try:
        yield
    except (TypeError, BadPayload) as error:
        raise CannotReplay(f"The arguments do not fit the task: {error}") from error


def _kind_of(letter: DeadLetter) -> Kind:
    if letter.operation is None:
        raise CannotReplay("This dead letter has no call, and so no arguments.")
    try:
        return registry.get(letter.operation.kind)
    except UnknownKind as error:
        raise CannotReplay(f"This version does not know the task {error}.") from error


def _checked(kind: Kind, letter: DeadLetter, data: dict[str, Any]) -> Payload:
    payload = input_of(kind, letter, data).sent
    assert letter.operation is not None
    copies = StoredCall(letter.operation.payload).copies if kind.task else {}
    # Reject unknown fields. But allow the copies of arguments in the stored payload, which may have
    # been made for an option that the task no longer has.
    if unknown := data.keys() - payload.keys() - copies.keys():
        raise drf.ValidationError({name: ["There is no such field."] for name in sorted(unknown)})
    return payload


def input_of(kind: Kind, letter: DeadLetter, payload: Payload) -> Input:
    """Validate a new payload on behalf of the operation's owner.

    :raises CannotReplay: the serializer needs more of the request than its user
    :raises rest_framework.exceptions.ValidationError: errors by field
    """
    assert letter.operation is not None
    if problem := kind.task and StoredCall(letter.operation.payload).problem_with_edit(payload):
        raise CannotReplay(problem)
    with fitting():
        payload = kind.task.edited(payload) if kind.task else payload
    try:
        with chain.around_stored(letter.operation):
            input = revalidate(kind, letter.operation, payload)
    except NotReady as error:
        raise CannotReplay(error.why) from error
    except (BadPayload, *MISMATCH) as error:
        raise CannotReplay(
            f"The payload cannot be validated without the original request: {error!r}"
        ) from error
    if not kind.task:
        return input
    # A payload has copies of the arguments that the task's options name. Validation drops the
    # copies for removed options. Keep the personal ones, because they tell which values to hide.
    kept = StoredCall(letter.operation.payload).personal_copies(kind.task.members) | input.sent
    return input if kept == input.sent else Input(kept, json.dumps(kept), "", kept)
