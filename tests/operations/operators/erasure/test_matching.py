"""Which stored values have a person's text."""

import base64
import json
import pickle

import pytest

from operations.operators.erasure.personal_text import PersonalText

ANN = "ann@example.com"


@pytest.mark.parametrize(
    ("text", "value"),
    [
        (ANN, "Ann@Example.COM"),
        (ANN, f"Refused: <{ANN}>."),
        (ANN, f"Write to {ANN}."),
        (ANN, f"mail:{ANN}"),
        (ANN, {"to": [{ANN: 1}]}),
        (ANN, repr(f"Recipients:\n{ANN}".encode())),
        (ANN, "/users/?next=to%3Aann%40example.com"),
        (ANN, base64.b64encode(pickle.dumps(((ANN,), {}), protocol=4)).decode()),
        ("Zoë O'Neil", json.dumps({"celery": json.dumps(["Zoë O'Neil"])})),
        ("Zoë O'Neil", "It sent " + json.dumps("Zoë O'Neil")),
        ("Zoë O'Neil", "<b>Zoë O&#x27;Neil</b>".encode()),
        ("Zoë O'Neil", "?name=Zo%C3%AB+O%27Neil"),
        ("+49 30 123456", "Call +49 30 123456 today"),
        ("4711042", {"customer": 4711042}),
    ],
)
def test_it_is_found_in_each_form(text, value):
    personal = PersonalText([text])
    assert personal.is_in(value)
    assert not personal.is_part_of(personal.removed_from(value))


@pytest.mark.parametrize(
    "value",
    [f"{start}{ANN}" for start in ("jo", "jo.", "jo-", "jo+", "jo_", "é")]
    + [f"{ANN}{end}" for end in (".au", "munity", "-mail.org")],
)
def test_a_longer_word_is_another_persons(value):
    personal = PersonalText([ANN])
    assert personal.is_part_of(value)
    assert not personal.is_in(value)
    assert not personal.is_in(json.dumps([value]))


def test_no_character_is_a_wildcard():
    assert not PersonalText(["a.n@ex%_.*"]).is_part_of("ann@example.com")
