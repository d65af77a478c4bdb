"""The page on which an operator edits the payload of a dead operation and replays it.

A dead compensation has one field instead: the proof that its effects are undone by hand.
"""

import hashlib
import json
from typing import Any

from django import forms
from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from rest_framework import serializers
from rest_framework.exceptions import ValidationError

from operations.admin.argument_fields import KEEPS_HIDDEN, ArgumentFields, shown_arguments
from operations.admin.dead_letters import way_back
from operations.admin.dead_letters.decide import one_letter, redirect_to_run
from operations.admin.pages import show
from operations.admin.payload_field import PayloadField
from operations.celery.calls import arguments, codec
from operations.celery.canvas import prospects
from operations.celery.tasks import declaration, describing
from operations.choices import LetterState, RunAction
from operations.dead_letters import access, effects, payload_edit
from operations.dead_letters.obstacles import CannotReplay
from operations.kinds import Payload, UnknownKind, registry
from operations.kinds.compensation import COMPENSATION_SUFFIX
from operations.kinds.hidden import Filter, restored
from operations.kinds.serializer_fields import fields_of, shape_of
from operations.models import DeadLetter
from operations.observability.redaction import HIDDEN
from operations.selection import replay_runs

#: The names of the form's own fields. No field of a payload can have them: they hold a hyphen.
REASON, SHOWN = "decision-reason", "decision-shown"
_NO_JSON = 'Enter a number, true, false, null, or other JSON such as ["a", "b"].'


def edit_page(request: HttpRequest, letter: int) -> HttpResponse:
    """The first POST shows the difference, the second one replays the operation."""
    if request.method == "POST":
        subject = f"letter:{letter}"
        access.require(request.user, access.VIEW_SENSITIVE, "letter.edit", subject)
        author = access.require(request.user, access.REPLAY, "letter.edit", subject)
    elif not request.user.has_perm(access.VIEW_SENSITIVE):
        raise PermissionDenied
    found = DeadLetter.objects.select_related("operation").filter(pk=letter).first()
    if found is None or found.operation is None:
        raise Http404
    old = found.operation.payload
    obstacle = _obstacle(found)
    form = _form(found, request)
    payload: Payload | None = None
    if request.method == "POST":
        payload = _new_payload(found, form)
        if payload is not None and request.POST.get(SHOWN) == _digest(payload):
            run, is_new = replay_runs.start(
                RunAction.REPLAY,
                one_letter(letter),
                author,
                form.cleaned_data[REASON],
                payload=payload,
            )
            return redirect_to_run(request, run, is_new=is_new)
    return show(
        request,
        admin.site,
        "edit",
        f"Edit and replay dead letter {letter}",
        parents=[(way_back.address(request), "Dead letters")],
        list=way_back.kept(request),
        letter=found,
        obstacle=obstacle,
        form=form,
        differences=_differences(found, old, payload or old),
        effects=effects.described(found.operation) if effects.are_unknown(found.operation) else "",
        shown=_digest(payload) if payload is not None else "",
        prospects=prospects.after_replay(one_letter(letter).letters()),
        shown_name=SHOWN,
    )


def _obstacle(letter: DeadLetter) -> str:
    """Why there is nothing to type; empty: the form can be used."""
    if letter.state != LetterState.OPEN:
        return f"This dead letter is already {letter.state}."
    if letter.kind.endswith(COMPENSATION_SUFFIX):
        return ""
    try:
        payload_edit.editable_kind(letter)
    except CannotReplay as refusal:
        return str(refusal)
    assert letter.operation is not None
    if task := declaration.tasks.get(letter.kind):
        if arguments.is_opaque(letter.operation.payload):
            return "These arguments are not JSON, and cannot be changed."
        if not codec.is_storable(list(arguments.by_name(task, letter.operation.payload) or ())):
            return "The name of an argument is not valid text. Use manage.py dead_letters edit."
    return ""


def _differences(letter: DeadLetter, old: Payload, new: Payload) -> list[tuple[str, Any, Any]]:
    if task := declaration.tasks.get(letter.kind):
        both = (_texts(arguments.by_name(task, one)) for one in (old, new))
        before, after = (_texts(shown_arguments(task, one)) for one in (old, new))
    else:
        both = (one for one in (old, new))
        before, after = _shown(letter, old), _shown(letter, new)
    absent, found = "(left out)", payload_edit.differences(*both)
    return [(name, before.get(name, absent), after.get(name, absent)) for name, *_ in found]


def _shown(letter: DeadLetter, payload: Payload | None = None) -> Payload:
    """A payload as its editor sees it: with its personal values, but without its secrets."""
    return dict(Filter.of(letter.operation, payload).payload(personal=True))


def _texts(named: Payload | None) -> Payload:
    return {name: describing.as_text(value) for name, value in (named or {}).items()}


def _form(letter: DeadLetter, request: HttpRequest) -> forms.Form:
    """A form with a field for each argument or member of the payload, and one for the reason."""
    assert letter.operation is not None
    fields: dict[str, forms.Field] = {}
    initial = _shown(letter)
    if letter.kind.endswith(COMPENSATION_SUFFIX):
        fields["done_by_hand"] = forms.CharField(
            label="Reference",
            max_length=500,
            help_text="Proof of your manual fix, e.g. a ticket. The compensation then undoes "
            "only what is in the database.",
        )
    elif task := declaration.tasks.get(letter.kind):
        fields, initial = ArgumentFields(task, letter.operation.payload).fields, {}
    else:
        for name, field in _serializer_fields(letter).items():
            fields[name] = _form_field(field)
            if HIDDEN in repr(initial.get(name)):
                fields[name].help_text = f"{fields[name].help_text} {KEEPS_HIDDEN}".strip()
    fields[REASON] = forms.CharField(
        label="Reason", max_length=1_000, help_text="Recorded in the audit log."
    )
    form_class: type[forms.Form] = type("PayloadForm", (forms.Form,), fields)
    return form_class(request.POST or None, initial=initial)


def _serializer_fields(letter: DeadLetter) -> dict[str, Any]:
    try:
        fields = fields_of(shape_of(registry.get(letter.kind).serializer))
    except UnknownKind:
        return {}
    return {n: f for n, f in fields.items() if not isinstance(f, serializers.HiddenField)}


def _form_field(field: Any) -> forms.Field:
    """Text for text; JSON for numbers, lists and whatever else a payload may hold."""
    widget = forms.Textarea(attrs={"rows": 1, "class": "vLargeTextField"})
    text = str(field.help_text or "")
    if isinstance(field, serializers.ChoiceField):
        # No list to choose from: the payload may hold a value that is none of these.
        text = f"{text} One of: {', '.join(map(str, field.choices))}.".strip()
    if isinstance(field, serializers.CharField | serializers.ChoiceField):
        return forms.CharField(required=False, strip=False, widget=widget, help_text=text)
    return PayloadField(
        required=False, widget=widget, help_text=text, error_messages={"invalid": _NO_JSON}
    )


def _new_payload(letter: DeadLetter, form: forms.Form) -> Payload | None:
    """The payload that was typed; None if it is not valid, which the form then says."""
    if not form.is_valid():
        return None
    values, hidden = form.cleaned_data, Filter.of(letter.operation)
    try:
        if letter.kind.endswith(COMPENSATION_SUFFIX):
            return payload_edit.settled_by_hand(letter, values["done_by_hand"])
        return payload_edit.edited(letter, _members(letter, form))
    except CannotReplay as refusal:
        form.add_error(None, hidden.text(str(refusal)))
    except ValidationError as error:
        for name, texts in dict(error.detail).items():  # type: ignore[arg-type]
            form.add_error(name if name in form.fields else None, json.dumps(hidden.data(texts)))
    return None


def _members(letter: DeadLetter, form: forms.Form) -> Payload:
    """The members of the payload. An empty field that was not there before stays away."""
    assert letter.operation is not None
    if task := declaration.tasks.get(letter.kind):
        with payload_edit.fitting():
            return ArgumentFields(task, letter.operation.payload).new_payload(form)
    members: Payload = {}
    for name, field in form.fields.items():
        value = form.cleaned_data[name]
        if name == REASON or not (form.data.get(name) or name in letter.operation.payload):
            continue
        if isinstance(field, forms.JSONField):
            if form.data.get(name):
                members[name] = value
        elif not value and letter.operation.payload.get(name) is None:
            members[name] = None
        else:
            members[name] = value.replace("\r\n", "\n")  # browsers send these
    try:
        return dict(restored(members, _shown(letter), letter.operation.payload))
    except TypeError as error:
        raise CannotReplay(f"The payload is not valid: {error}") from error


def _digest(payload: Payload) -> str:
    return hashlib.sha256(json.dumps(payload, sort_keys=True).encode()).hexdigest()
