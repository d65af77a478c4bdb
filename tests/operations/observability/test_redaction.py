"""Secrets and personal values are neither stored nor logged."""

import io
import json
import logging
import random
import re
import sys

import pytest
from celery.utils.saferepr import saferepr
from django.conf import settings
from django.test.utils import override_script_prefix
from django.utils.functional import SimpleLazyObject
from pydantic import SecretBytes, SecretStr
from sentry_sdk.types import Event
from urllib3.util import parse_url

from operations.engine.attempts.executor import execute
from operations.models import Attempt, DeadLetter
from operations.observability import redaction, sentry
from operations.observability.logs import JSONFormatter
from operations.observability.redaction import HIDDEN, hiding, redact, redact_value
from operations.observability.signature import normalised
from operations.operators.dead_letters.representation import LetterDetails
from operations.operators.diagnostics.figures.history import history
from operations.running.attempts import DeliveryOutcome
from tests.lab.accepting import accept
from tests.operations.observability.samples import SECRETS

pytestmark = pytest.mark.slow

HARMLESS = [
    "operation 3f2b8f0e-6c2b-4f5e-9c55-0d1a8a4f7b11 at 2026-11-29T10:00:00Z",
    "no such sku sku-1, 12 pieces, 1234567890123",
    "The key was used for another request.",
    "connect to 10.0.0.1:5432 timed out after 3.05 s",
    "charge ch_3OaBcD9x1 of 250 eur is unknown",
    "http://localhost:8000/users/jane@x.org refused",
    "postgresql://sekali@db:5432/sekali refused",
    "compass: north, monkey=ape",
]


@pytest.mark.parametrize(("text", "secret"), SECRETS)
def test_secrets_are_hidden(text: str, secret: str) -> None:
    assert secret not in redact(text)
    assert HIDDEN in redact(text)


@pytest.mark.parametrize("text", HARMLESS)
def test_what_is_harmless_stays(text: str) -> None:
    """A redacted message must still tell what happened."""
    assert redact(text) == text


def test_the_platforms_own_secrets_are_hidden_wherever_they_appear() -> None:
    assert redact(f"x{settings.SECRET_KEY}y") == f"x{HIDDEN}y"


def test_declared_personal_values_are_hidden_in_the_block_only() -> None:
    """Also inside lists and as a traceback shows them."""
    with hiding(["Jane Doe", {"mail": ["jane@example.com"]}, "Zoë\n", "no"]):
        text = redact("Jane Doe <jane@example.com> Zoë\\n said no")
    assert text == f"{HIDDEN} <{HIDDEN}> {HIDDEN} said no"
    assert redact("Jane Doe") == "Jane Doe"


@pytest.mark.usefixtures("database", "broker", "locks")
def test_neither_attempt_nor_letter_nor_log_tells_what_is_personal() -> None:
    """A real attempt fails with an error that contains the value."""
    id = accept("scripted.personal", publish=False, label="Jane Doe")
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(JSONFormatter())
    logging.getLogger("operations").addHandler(handler)
    try:
        assert execute(id, "scripted.personal", process="test/1.1") is DeliveryOutcome.DEAD
    finally:
        logging.getLogger("operations").removeHandler(handler)
    attempt, letter = Attempt.objects.get(), DeadLetter.objects.get()
    for text in (attempt.message, letter.message, letter.traceback, handler.stream.getvalue()):
        assert text
        assert "Jane Doe" not in text
        assert "sk_live_1234567890" not in text
    assert attempt.message == letter.message == f"sandbox: {HIDDEN} cannot be paid with {HIDDEN}"


@pytest.mark.usefixtures("database", "broker", "locks")
@pytest.mark.parametrize(("text", "secret"), SECRETS)
def test_no_sample_is_stored_or_shown(text: str, secret: str) -> None:
    """Neither with the attempt nor with the dead letter, nor by the admin and the commands."""
    id = accept("scripted.local", publish=False, script=["tell"], extra=text)
    assert execute(id, "scripted.local", process="test/1.1") is DeliveryOutcome.DEAD
    attempt, letter = Attempt.objects.get(operation=id), DeadLetter.objects.get(operation=id)
    for stored in (attempt.message, letter.message, letter.traceback):
        assert HIDDEN in stored
        assert secret not in stored
    assert secret not in str([event.details for event in history(attempt.operation)])
    assert secret not in str(LetterDetails(letter).data)


@pytest.mark.parametrize(("text", "secret"), SECRETS)
def test_no_sample_is_logged(text: str, secret: str) -> None:
    """In no field, and at no depth."""
    nested = {"list": [text, {"deep": (text,)}], "error": ValueError(text)}
    record = logging.makeLogRecord({"msg": "%s", "args": (text,), "text": text, "nested": nested})
    line = JSONFormatter().format(record)
    assert line.count(HIDDEN) >= 5
    assert secret not in json.loads(line)["event"]
    assert secret not in str(json.loads(line))


@pytest.mark.parametrize(("text", "secret"), SECRETS)
def test_no_sample_is_sent_to_sentry(text: str, secret: str) -> None:
    """Whatever part of an event contains it."""
    error = ValueError(text)
    record = logging.makeLogRecord({"name": "x", "msg": "%s", "args": (text,)})
    event: Event = {
        "logentry": {"message": "%s", "params": [text]},
        "contexts": {"shop": {"text": text}},
        "tags": {"text": text},
        "extra": {"deep": [{"text": text}]},
        "exception": {"values": [{"type": "ValueError", "value": str(error)}]},
        "breadcrumbs": {"values": [{"message": text}]},
    }
    prepared = sentry.prepare(event, {"log_record": record, "exc_info": (ValueError, error, None)})
    assert str(prepared).count(HIDDEN) >= 4
    assert secret not in str(prepared)


def test_a_member_with_a_secret_name_is_hidden() -> None:
    """Its value alone looks harmless. So does a header in a list."""
    value = {"a": [{"password": "correct horse", "X-Api-Key": "staple", "monkey": "ape"}]}
    assert redact_value(value) == {
        "a": [{"password": HIDDEN, "X-Api-Key": HIDDEN, "monkey": "ape"}]
    }
    for inner in (["horse"], {"x": "horse"}, 12345678):
        assert redact_value({"dbPassword": inner, "tokens": inner}) == {
            "dbPassword": HIDDEN,
            "tokens": HIDDEN,
        }
    assert redact_value([("cookie", "a"), (b"authorization", b"b")]) == [
        ["cookie", HIDDEN],
        ["authorization", HIDDEN],
    ]
    assert redact_value({"card 4242424242424242 of jane": 1}) == {f"card {HIDDEN} of jane": 1}


def test_a_log_line_is_redacted_with_its_traceback() -> None:
    try:
        raise ValueError("password=hunter22")
    except ValueError:
        record = logging.LogRecord(
            "x", logging.ERROR, "f", 1, "token=%s", ("abc123",), sys.exc_info()
        )
    line = json.loads(JSONFormatter().format(record))
    assert line["event"] == f"token={HIDDEN}"
    assert "hunter22" not in line["traceback"]


@pytest.mark.release
@pytest.mark.parametrize(
    "evil",
    [
        "a-" * 20_000,
        "a." * 20_000,
        "eyJ" * 10_000,
        "eyJaaaaaa-" * 5_000,
        "://a" * 10_000,
        "pass-key-" * 5_000,
        "1 " * 20_000,
        "-----BEGIN PRIVATE KEY-----" * 2_000,
        "password=[" * 5_000,
        "token=" * 8_000,
        "://a:b/" * 8_000,
        "Failing row contains (" * 3_000,
        "Key (a" * 8_000,
    ],
    ids=lambda evil: evil[:6],
)
def test_no_text_takes_long(evil: str) -> None:
    """Messages come from outside. At this size, a quadratic pattern would hang the test."""
    text = f"{evil * 10}\npassword=hunter22"
    assert "hunter22" not in redact(text)
    assert normalised(text)


@pytest.fixture
def password(settings):
    """Makes a text the password of the database."""

    def choose(text):
        settings.SECRET_KEY = text  # like a password, it is one of the platform's own secrets
        redaction._own_secrets.cache_clear()

    yield choose
    redaction._own_secrets.cache_clear()


@pytest.mark.parametrize("form", [str.encode, int, lambda text: SimpleLazyObject(lambda: text)])
def test_a_secret_in_the_settings_need_not_be_a_text(password, form):
    password(form("123456789"))
    assert redact("with 123456789") == f"with {HIDDEN}"


@pytest.mark.quick
@pytest.mark.parametrize(
    ("name", "value", "is_hidden"),
    [
        ("FTP_PASSWORD", "quiet river", True),
        ("GEO_API_KEY", "abcd-efgh-ijkl", True),
        ("GEO_KEY", "3f9c2a71-0b4e", True),
        ("PAYMENT_SECRET_LIVE", "abcdefghijklmnopq", True),
        ("CHAT_WEBHOOK_URL", "https://chat.example/T0A1B2/xyz", True),
        ("SFTP_PASSWORD_LIVE", "quiet river", True),
        ("GEO_API_KEY_EU_WEST", "Harbour2031!", True),
        ("SFTP_PASSWORD_ACME", "quiet#river", True),
        ("TOKEN_NETWORK", "ethereum", False),
        ("TOKEN_ENCODING", "cl100k_base", False),
        ("TOKEN_STANDARD", "ERC-1155", False),
        ("JWT_TOKEN_LIFETIME", "30 minutes", False),
        ("PASSWORD_SUPPORT_EMAIL", "help24@shop.example", False),
        ("API_KEY_DOCS", "https://shop.example/v2/keys?lang=en", False),
        ("FTP_PASSWORD2", "quiet river", True),
        ("PASSWORD_HELP_EMAIL", "support@shop.example", False),
        ("TOKEN_EXPIRED_CODE", "session-expired", False),
        ("TOKEN_STORAGE", "database", False),
        ("API_KEY_HEADER", "X-Partner", False),
        ("INVITE_TOKEN_MAKER", "django.utils.crypto.get_random_string", False),
        ("INVITE_TOKEN_MODEL", "accounts.OrganizationInvitation", False),
        ("PASSWORD_RESET_URL", "/accounts/reset/", False),
        ("DEFAULT_ROUTING_KEY", "mail.default", False),
        ("PAYMENT_PUBLIC_KEY", "abcdefghijklmnopq", False),
        ("RELEASE", "3f9c2a710b4e3f9c2a71", False),
    ],
)
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_setting_is_hidden_by_its_name(settings, password, name, value, is_hidden, is_nested):
    if is_nested:
        settings.SERVICES = {"first": [{name.lower(): value}]}
    else:
        setattr(settings, name, value)
    settings.LAZY_TOKEN = SimpleLazyObject(lambda: pytest.fail("It was evaluated."))
    password("anything")
    assert redact(f"GET /?k={value}") == f"GET /?k={HIDDEN if is_hidden else value}"
    assert redact(settings.AUTH_USER_MODEL) == settings.AUTH_USER_MODEL


@pytest.mark.parametrize(
    ("name", "value", "is_hidden"),
    [
        ("COURIER_SECRETS", {"fast": "quiet-river"}, True),
        ("TENANT_API_KEYS", {7: {"live": ["quiet-river"]}}, True),
        ("COURIERS", {"secrets": {"fast": "quiet-river"}}, True),
        ("MAPS", SecretStr("quiet-river"), True),
        ("MAPS", {"url": [SecretBytes(b"quiet-river")]}, True),
        ("SECRETS", {"db_host": "quiet-river"}, False),
        ("SECRETS", {"support_email": "quiet-river", "bucket": "quiet-river"}, False),
        ("DESIGN_TOKENS", {"theme": "quiet-river"}, False),
        ("SCHEDULE", {"clear_tokens": {"args": ["quiet-river"]}}, False),
        ("VAULT", type("Client", (), {"get_secret_value": lambda _, id: id})(), False),
    ],
)
def test_a_secret_is_found_inside_a_setting(settings, password, name, value, is_hidden):
    setattr(settings, name, value)
    password("anything")
    assert redact("with quiet-river") == f"with {HIDDEN if is_hidden else 'quiet-river'}"


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://chat.example/services/T01/harbour7lantern4", HIDDEN),
        ("https://chat.example:8443/send?code=harbour7lantern4\n", HIDDEN),
        ("https://a1b2c3.example/payments/events", "/payments/events"),
    ],
)
def test_the_secret_path_of_a_webhook_is_hidden_without_its_host(settings, password, url, shown):
    settings.CHAT_WEBHOOK_URL = url
    password("anything")
    assert redact(f"with url: {parse_url(url.strip()).request_uri}") == f"with url: {shown}"


@pytest.mark.parametrize(("name", "shown"), [("access_token",) * 2, ("shop_token", HIDDEN)])
def test_the_name_of_a_cookie_in_a_setting_uncovers_no_token(settings, password, name, shown):
    settings.COOKIE_ACCESS_TOKEN = name
    password("anything")
    assert redact(f"/me?{name}=sesame") == f"/me?{shown}={HIDDEN}"


def is_part_of(less, more):
    """Whether one redacted text shows nothing but characters of another, in their order."""
    characters = iter(more.replace(HIDDEN, ""))
    return all(each in characters for each in less.replace(HIDDEN, ""))


@pytest.mark.in_ci("None")
@pytest.mark.parametrize("limit", [None, 300])
def test_no_hidden_value_disables_another_rule(limit):
    draw = random.Random(1)
    for _ in range(500):
        text = "\n".join(text for text, _ in draw.sample(SECRETS, 2))
        values = [text[at : at + draw.randint(4, 16)] for at in draw.sample(range(len(text)), 3)]
        shown = []
        for count in range(4):
            with hiding(values[:count]):
                shown.append(redact(text + "\n" * (2_000 if limit else 0), limit))
        shown = [re.sub(r"\n* \[cut.*", "", each) for each in shown]
        assert all(map(is_part_of, shown[1:], shown, strict=False)), (text, values)


def test_no_pattern_disables_another():
    starts = ["Bearer ", "Invalid token ", "secret: ", "--password ", "whsec_abcdef-", "cvc=123 "]
    for before in [*starts, *(f"{text} " for text, _ in SECRETS)]:
        for text, secret in SECRETS:
            assert secret not in redact(before + text), before + text
    assert redact("cvc=123 4242424242424242") == f"cvc={HIDDEN} {HIDDEN}"


def test_no_value_uncovers_a_long_one_in_a_key_that_was_cut():
    address = "Jane Doe, 12 Harbour Street, Meadowville, Ohio"
    with hiding(["Jane Doe", "12", address]):
        assert redaction.redact_key(f"to:{address[:40]}") == f"to:{HIDDEN}"
        assert redaction.redact_key(f"to:{address}:eu") == f"to:{HIDDEN}:eu"


def test_the_search_for_secrets_leaves_urls_their_script_prefix(settings, password):
    settings.MEDIA_URL, settings.STATIC_URL = "media/", "static/"
    password("anything")
    assert redact("with anything") == f"with {HIDDEN}"
    with override_script_prefix("/shop/"):
        assert (settings.MEDIA_URL, settings.STATIC_URL) == ("/shop/media/", "/shop/static/")


def test_a_weak_password_in_the_settings_uncovers_no_other(password):
    password("password")
    assert redact("password=sesame") == f"password={HIDDEN}"


@pytest.mark.parametrize("secret", ["ali's sesame", "a\\b sesame", '"ali\'s" sesame', "é\nsesame"])
def test_a_secret_is_hidden_when_it_is_escaped_twice(secret):
    with hiding([secret]):
        for inner in (repr, saferepr, json.dumps):
            for outer in (str, repr, json.dumps):
                assert "sesame" not in redact(outer(inner([secret, 'a "b"'])))


def test_a_secret_is_found_again_in_a_result_of_any_depth():
    result: object = "with sesame"
    for _ in range(sys.getrecursionlimit()):
        result = {"inner": [result]}
    with hiding(["sesame"]):
        assert redaction.texts_at(result, redaction.places_in(result)) == ["sesame"]


def test_a_password_that_is_the_name_of_a_package_is_not_given_away(password):
    text = "No module named 'purchases' in /app/purchases/mail.py, as role purchasing"
    password("purchases")
    assert redact(text) == text
    assert redact("password=purchases") == f"password={HIDDEN}"
    password("scripted")  # as in the kind scripted.local
    assert redact("/app/scripted/mail.py") == "/app/scripted/mail.py"
    password("purchasing")
    assert redact(text) == text.replace("purchasing", HIDDEN)


@pytest.mark.parametrize(
    ("value", "name"),
    [
        ("scripted", "Task scripted.local[1] failed"),
        ("local", "kind=scripted.local"),
        ("observability", "operations.observability.logs.Error"),
        ("shelf", '  File "/app/book shelf/mail.py", line 3, in fill_shelf'),
    ],
)
def test_names_of_tasks_modules_and_files_are_never_filtered(value, name):
    others = f"{value} at https://x.test/{value}/run.py, json.{value}"
    with hiding([value]):
        assert redact(f"{name}\n{others}") == f"{name}\n{others.replace(value, HIDDEN)}"


def test_a_hidden_value_does_not_pass_for_the_name_of_a_header():
    with hiding(["ada-api-token"]):
        assert redact_value(("ada-api-token", None)) == [HIDDEN, None]
        assert redact_value(("X-Token", "other")) == ["X-Token", HIDDEN]


def test_sentry_gets_the_names_of_frames():
    frame = {"filename": "shelf/mail.py", "module": "shelf", "vars": {"to": "shelf"}}
    event = {"exception": {"values": [{"stacktrace": {"frames": [dict(frame)]}}]}}
    with hiding(["shelf"]):
        [error] = sentry.prepare(event, {})["exception"]["values"]
    assert error["stacktrace"]["frames"] == [frame | {"vars": {"to": HIDDEN}}]


@pytest.mark.parametrize("count", [5, 200], ids=["few", "many"])
def test_no_character_of_a_value_is_left_however_the_values_overlap(count):
    draw = random.Random(count)

    def word(shortest, longest):
        return "".join(draw.choices("abc", k=draw.randint(shortest, longest)))

    for _ in range(50):
        values = [word(4, 40) for _ in range(count)]
        text = "".join(draw.choice([word(1, 9), draw.choice(values), " "]) for _ in range(12))
        covered = {
            at
            for value in values
            for start in range(len(text))
            if text.startswith(value, start)
            for at in range(start, start + len(value))
        }
        with hiding(values):
            left = redact(text).replace(HIDDEN, "")
        assert left == "".join(each for at, each in enumerate(text) if at not in covered)


def test_the_work_for_a_line_does_not_grow_with_the_number_of_values():
    def steps(count):
        calls = []
        with hiding([f"customer{n}@example.com" for n in range(count)]):
            redact("The first line builds the index.")
            sys.setprofile(lambda *_: calls.append(None))
            line = redact("sent to customer77@example.com")
            sys.setprofile(None)
        assert line == f"sent to {HIDDEN}"
        return len(calls)

    assert steps(5000) < 2 * steps(100)


@pytest.mark.parametrize("host", ["https://chat.test", "Max retries exceeded with url: "])
@pytest.mark.parametrize(
    ("path", "is_secret"),
    [
        ("/services/T01234567/B0123456789/{}", True),
        ("/workflows/T01234567/A01234567/123456789012345678/{}", True),
        ("/triggers/E01234567/1234567890123/{}", True),
        ("/api/v10/webhooks/111111111111111111/{}?wait=true", True),
        ("/bot7654321:{}/sendMessage", True),
        ("/file/bot7654321%3A{}/photo", True),
        ("/services/orders/{}", False),
        ("/webhooks/7/{}", False),
    ],
)
def test_the_token_in_the_url_of_a_chat_is_hidden(host, path, is_secret):
    token = "notReal_0-" * 3
    assert redact(host + path.format(token)) == host + path.format(
        "[hidden]" if is_secret else token
    )


def test_values_may_be_found_only_when_a_text_needs_them() -> None:
    searches = []

    def find():
        searches.append(1)
        return ["jane@example.org"]

    with redaction.hiding_found(find):
        assert not searches
        assert redact("to jane@example.org") == f"to {HIDDEN}"
        redaction.hide_too(["john@example.org"])
        assert redact("jane@example.org, john@example.org") == f"{HIDDEN}, {HIDDEN}"
    assert redact("to jane@example.org") == "to jane@example.org"
    assert len(searches) == 1
