"""A value that is hidden in any way is on no page, in no response, in no command and in no log."""

import json
import logging
from dataclasses import dataclass
from datetime import timedelta
from urllib.parse import quote

import pytest
from django.contrib.auth.models import Permission, User
from django.db.models.functions import Now
from pydantic import BaseModel, Field, SecretStr
from rest_framework.test import APIClient

from operations import operation, testing
from operations.celery.dispatcher import retention
from operations.celery.tasks import declaration
from operations.definitions.hidden import Filter
from operations.django_tasks import base
from operations.models import (
    Attempt,
    DeadLetter,
    Operation,
    ReplayRun,
    StoredSchedule,
)
from operations.models.attempt_log import AttemptLog
from operations.observability.redaction import HIDDEN, hiding, redact, redact_key, redact_value
from operations.operators.bulk_actions import call_filter
from operations.operators.erasure import personal_data
from operations.operators.search import argument_values
from operations.operators.tasks import finding
from tests.lab.commands import command
from tests.lab.durable.console_tasks import dead, task
from tests.lab.scripted.caches import COUNTER
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST, found
from tests.operations.operators.dead_letters.pages import GROUPS, LETTERS, read
from tests.operations.running.attempts.running import listen

__all__ = ["chief", "listen", "staff", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]

#: Each way to encode it keeps one of its two words.
SECRET, WORD = "sesame@öffne/dich", "sesame"
VIEW = ("view_operation", "view_deadletter", "view_lettergroup", "view_attemptlog")
log = logging.getLogger("shop.logins")


class Login(BaseModel):
    pin: SecretStr = Field(alias="PIN")


@dataclass
class Account:
    pin: SecretStr


def fail(value):
    log.warning("Trying %s", value)
    raise ValueError(f"Refused {value!r} at /login?as={quote(value, safe='')}")


def ordinary(customer: int, word: str) -> None:
    fail(word)


def named(customer: int, password: str) -> None:
    fail(password)


def numbered(customer: int, password1: str) -> None:
    fail(password1)


def pair(customer: int, auth: list[str]) -> None:
    fail(auth[1])


def nested(customer: int, form: dict[str, str]) -> None:
    fail(form["new_password2"])


def repeated(customer: int, token: str, url: str) -> None:
    fail(token)


def typed(customer: int, pin: SecretStr) -> None:
    fail(pin if isinstance(pin, str) else pin.get_secret_value())


def in_model(customer: int, logins: list[Login] | None) -> None:
    fail(logins[0]["PIN"] if isinstance(logins[0], dict) else logins[0].pin.get_secret_value())


def in_object(customer: int, account) -> None:
    fail(account.pin.get_secret_value())


def with_callback(customer: int, callback) -> None:
    fail(callback["args"][1])


django_task = base.task(named)

PERSONAL = {"personal": ["word"]}
#: The function, its arguments after the first, and its options.
BOTH = {
    "ordinary": (ordinary, [SECRET], {}),
    "named": (named, [SECRET], {}),
    "numbered": (numbered, [SECRET], {}),
    "pair": (pair, [["ada", SECRET]], {}),
    "nested": (nested, [{"new_password2": SECRET}], {}),
    "repeated": (repeated, [SECRET, f"https://x.test/{quote(SECRET, safe='')}"], {}),
    "personal": (ordinary, [SECRET], PERSONAL),
}
OPERATIONS = BOTH | {
    "typed": (typed, [SecretStr(SECRET)], {}),
    "in a model": (in_model, [[Login(PIN=SECRET)]], {}),
    "in an object": (in_object, [Account(SecretStr(SECRET))], {}),
}
TASKS = BOTH | {
    "typed": (typed, [SECRET], {}),
    "in a model": (in_model, [[{"PIN": SECRET}]], {}),
}
OTHERS = ("masked", "pickled", "chunks", "map", "signature", "django.tasks")
WAYS = [
    *(f"operation: {way}" for way in OPERATIONS),
    *(f"task: {way}" for way in TASKS),
    *(f"task: {way}" for way in OTHERS),
]


def plant(way, task, settings):
    sort, way = way.split(": ")
    if sort == "operation":
        function, arguments, options = OPERATIONS[way]
        operation("shop.log_in", max_retries=0, **options)(function).enqueue(4711, *arguments)
    elif way in TASKS:
        function, arguments, options = TASKS[way]
        task(sekali=options)(function).delay(4711, *arguments)
    elif way == "masked":
        task()(ordinary).apply_async([4711, SECRET], argsrepr="(4711, '***')")
    elif way == "pickled":
        task()(in_object).apply_async([4711, Account(SecretStr(SECRET))], serializer="pickle")
    elif way == "chunks":
        task()(named).chunks([(4711, SECRET)], 10).apply_async()
    elif way == "map":
        task()(lambda token: fail(token)).map([SECRET]).delay()  # noqa: PLW0108
    elif way == "signature":
        task()(with_callback).delay(4711, task(name="shop.next")(named).s(1, SECRET))
    else:
        settings.TASKS = {"default": {"BACKEND": "operations.django_tasks.Backend"}}
        django_task.enqueue(4711, SECRET)


@pytest.fixture
def api():
    """A REST client of a viewer."""
    client = APIClient()
    client.user = User.objects.create(username="program", is_staff=True)
    client.user.user_permissions.set(Permission.objects.filter(codename__in=VIEW))
    client.force_authenticate(client.user)
    return client


@pytest.fixture
def displays(staff, chief, api):
    """A function that reads what viewers see of a dead letter, and what operators see."""
    viewer, operator = staff(*VIEW), APIClient()
    operator.force_authenticate(User.objects.create_superuser("script"))

    def read_all(letter):
        id = letter.operation_id
        pages = [f"{LIST}?state=dead", f"{LIST}{id}/change/", GROUPS, LETTERS]
        pages += [f"{LETTERS}{letter.pk}/change/", f"{GROUPS}{letter.signature}/change/"]
        lines = [
            "sekali dead-letters list",
            f"sekali dead-letters show {letter.pk}",
            f"sekali calls show {id}",
        ]
        lines.append("sekali dead-letters causes")
        lines += [f"{line} --json" for line in lines]
        rest = ["/api/v1/ops/dead-letters", f"/api/v1/ops/dead-letters/{letter.pk}"]
        rest.append("/api/v1/ops/dead-letter-groups")
        for_viewers = {
            **{page: read(viewer, page) for page in pages},
            **{line: command(*line.split()) for line in lines},
            **{url: str(api.get(url).json()) for url in rest},
        }
        matches = found(viewer, q=SECRET, kind=letter.kind, period="day")
        for_viewers["search"] = SECRET if matches else ""
        pages = [pages[1], *pages[-2:], f"{LETTERS}{letter.pk}/edit/"]
        for_operators = {page: read(chief, page) for page in pages}
        return for_viewers, for_operators | {"rest": str(operator.get(rest[1]).json())}

    return read_all


def telling(texts):
    return {name for name, text in texts.items() if WORD in text}


@pytest.mark.in_ci("operation: named", "task: named", "task: personal")
@pytest.mark.parametrize("way", WAYS)
def test_every_display_hides_what_is_hidden_in_any_way(
    way, task, settings, listen, displays, caplog
):
    """``ordinary`` is the negative control: every display would tell the value."""
    settings.SEKALI_HIDE_TEXT = False  # or viewers would see no text, secret or not
    listen()
    plant(way, task, settings)
    letter = dead()
    own = [record for record in caplog.records if record.name.startswith("operations.")]
    stored = {
        "attempt": Attempt.objects.get(operation=letter.operation).message,
        "letter": letter.message,
        "traceback": letter.traceback,
        "stored log": AttemptLog.objects.get().text,
        "log": "".join(map(logging.Formatter().format, own)),
    }
    is_control = way.endswith("ordinary")
    assert letter.message.startswith("Refused")
    assert telling(stored) == (stored.keys() if is_control else set())
    if not way.endswith("pickled"):  # only a worker reads those
        # An earlier release has hidden less.
        Attempt.objects.update(message=SECRET)
        DeadLetter.objects.update(message=SECRET, traceback=SECRET)
        AttemptLog.objects.update(text=SECRET)
        Operation.objects.update(error={"detail": SECRET}, progress={"done": 1, "message": SECRET})
    for_viewers, for_operators = displays(letter)
    assert telling(for_viewers) == (for_viewers.keys() if is_control else set())
    if way.endswith("personal"):
        assert {f"{LETTERS}{letter.pk}/edit/", "rest"} <= telling(for_operators)
    else:
        assert telling(for_operators) == (for_operators.keys() if is_control else set())


@pytest.mark.parametrize("sort", ["operation", "task"])
def test_keys_that_are_made_of_a_personal_value_hide_it(sort, task, staff, cache_server):
    options = PERSONAL | {"invalidates": [COUNTER.on(name="{word}")]}
    options |= {"rate": "1/h", "rate_key": "of:{word}"}

    def count(word: str) -> None: ...

    is_task = sort == "task"
    send = task(sekali=options)(count).delay if is_task else operation(**options)(count).enqueue
    send(SECRET)
    testing.drain()
    send(SECRET)
    done, held = Operation.objects.order_by("seq").values_list("pk", flat=True)
    Operation.objects.filter(pk=held).update(throttled=True)
    viewer = staff(*VIEW)
    for id, key in ((done, f"{COUNTER.keys.prefix}:{HIDDEN}"), (held, f"of:{HIDDEN}")):
        for text in (read(viewer, f"{LIST}{id}/change/"), command("sekali", "calls", "show", id)):
            assert key in text
            assert WORD not in text


@pytest.mark.parametrize("kept", [False, timedelta(microseconds=1), True])
@pytest.mark.parametrize("is_secret", [True, False])
def test_a_result_hides_a_secret_also_after_the_arguments_are_erased(task, chief, kept, is_secret):
    value = {"zz": [1e20, -0.0, 1e-7, f"with {SECRET}"], SECRET: 1, "a": quote(SECRET, safe="")}
    function = (lambda api_key: value) if is_secret else (lambda word: value)  # noqa: ARG005
    result = task(sekali={"keep_arguments": kept})(function).delay(SECRET)
    testing.drain()
    retention.enforce()
    row = Operation.objects.get()
    page = read(chief, f"{LIST}{row.pk}/change/")
    assert (f"with {HIDDEN}" in page, WORD in page) == (is_secret, not is_secret)
    assert (WORD in json.dumps(row.payload)) == (kept is True)
    assert result.get() == value


@pytest.mark.parametrize("kept", [False, True])
def test_a_result_hides_a_secret_that_names_one_of_its_members(task, chief, kept):
    task(sekali={"keep_arguments": kept})(lambda api_key: [{api_key: "valid"}]).delay(WORD)
    testing.drain()
    page = read(chief, f"{LIST}{Operation.objects.get().pk}/change/")
    assert ("valid" in page, WORD in page) == (True, False)


@pytest.mark.parametrize("kept", [False, timedelta(microseconds=1), True])
@pytest.mark.parametrize("way", ["pickle", "retry"])
def test_a_result_hides_a_secret_that_only_the_worker_knew(task, chief, kept, way):
    @task(bind=True, sekali={"keep_arguments": kept})
    def log_in(self, api_key):
        if not api_key:
            raise self.retry(args=[SECRET], countdown=0)
        return f"with {api_key}"

    result = log_in.delay("") if way == "retry" else log_in.apply_async([SECRET], serializer=way)
    testing.drain()
    retention.enforce()
    page = read(chief, f"{LIST}{Operation.objects.get().pk}/change/")
    assert (f"with {HIDDEN}" in page, WORD in page) == (True, False)
    assert result.get() == f"with {SECRET}"


def test_a_result_hides_a_secret_inside_the_name_of_a_member(task, chief):
    task()(lambda api_key: {f"of_{api_key}": 1}).delay(WORD)
    testing.drain()
    assert f"of_{HIDDEN}" in read(chief, f"{LIST}{Operation.objects.get().pk}/change/")


def test_a_key_hides_a_short_value_and_the_start_of_a_long_one():
    with hiding([1, "x" * 300]):
        assert redact_key("profile@1:1:12") == f"profile@1:{HIDDEN}:12"
        assert redact_key(f"of:{'x' * 180}~abc") == f"of:{HIDDEN}"
        assert redact("attempt 1") == "attempt 1"


def test_an_edit_of_an_operation_keeps_the_secrets_that_it_hides(chief, broker):
    operation("shop.log_in", max_retries=0)(repeated).enqueue(1, SECRET, f"/{SECRET}")
    url = f"{LETTERS}{dead().pk}/edit/"
    typed = {field.name: field.value() for field in chief.get(url).context["form"]}
    typed |= {"customer": "2", "decision-reason": "test"}
    assert "type the value itself" in chief.post(url, typed | {"url": f'"/b/{HIDDEN}"'}).text
    preview = chief.post(url, typed)
    assert WORD not in preview.text
    chief.post(url, typed | {"decision-shown": preview.context["shown"]})
    assert ReplayRun.objects.get().payload == {"customer": 2, "token": SECRET, "url": f"/{SECRET}"}


def test_an_edit_of_chunks_keeps_the_secrets_that_it_hides(task, chief):
    task()(named).chunks([(1, SECRET), (2, "other")], 10).apply_async()
    url = f"{LETTERS}{dead().pk}/edit/"
    typed = {field.name: field.value() or "" for field in chief.get(url).context["form"]}
    assert json.loads(typed["it"]) == [[1, HIDDEN], [2, HIDDEN]]
    typed |= {"it": json.dumps([[7, HIDDEN], [2, "new"]]), "decision-reason": "test"}
    chief.post(url, typed | {"decision-shown": chief.post(url, typed).context["shown"]})
    assert ReplayRun.objects.get().payload["kwargs"]["it"] == [[7, SECRET], [2, "new"]]


def test_the_form_of_a_schedule_keeps_the_secrets_that_it_hides(chief):
    def other(customer: int, password: str) -> None: ...

    operation("shop.other")(other)
    arguments = {"customer": 1, "password": SECRET}
    operation("shop.log_in")(named).schedule("n", every=timedelta(days=1), arguments=arguments)
    url = f"/admin/operations/storedschedule/{StoredSchedule.objects.get().pk}/change/"
    assert WORD not in read(chief, url)
    form = {"kind": "shop.log_in", "cron": "0 9 * * *", "priority": 0, "reason": "test"}
    form["arguments"] = json.dumps({"customer": 2, "password": HIDDEN})
    assert "type the value itself" in chief.post(url, form | {"kind": "shop.other"}).text
    assert chief.post(url, form).status_code == 302
    assert StoredSchedule.objects.get().payload == arguments | {"customer": 2}


def test_a_personal_argument_hides_no_other_in_an_error(task):
    @task(sekali=PERSONAL)
    def ship(city, word):
        raise ValueError(f"No {word} in {city}")

    ship.delay("Jakarta", SECRET)
    assert dead().message == f"No {HIDDEN} in Jakarta"


def test_an_unknown_task_shows_no_argument_even_to_operators():
    payload = {"args": [SECRET], "kwargs": {}, "celery": {"task": "shop.gone"}}
    hidden = Filter(None, payload)
    assert WORD not in str(hidden.payload(personal=True))
    assert hidden.text(f"shop.gone refused {SECRET}") == f"shop.gone refused {HIDDEN}"


def test_order_numbers_are_found_and_card_numbers_are_not(task):
    send = task()(lambda note, order_id: (note, order_id))
    # Of ten numbers in a row, one passes Luhn's check.
    for start in ("402712345678", "170000000000", "100000000000000"):
        numbers = [f"{start}{last}" for last in range(10)]
        send.delay(numbers, None)
        assert all(finding.find(number, limit=1).ids for number in numbers)
    send.delay("4242424242424242", "4000056655665556")
    assert not finding.find("4242424242424242", limit=1).ids
    assert finding.find("4000056655665556", limit=1).ids


@pytest.mark.parametrize(
    "card",
    [
        "5555555555554444",
        "2223003122003222",
        "378282246310005",
        "6011111111111117",
        "36227206271667",
        "3056930009020004",
        "3566002020360505",
        "6205500000000000004",
    ],
)
def test_the_cards_of_each_network_are_hidden(card):
    assert redact_value({"card_id": card, "text": f"{card} declined"}) == {
        "card_id": HIDDEN,
        "text": f"{HIDDEN} declined",
    }


def test_auth_is_a_secret_only_as_a_name():
    assert redact("get(auth=('ada', 'x y'), timeout=3)") == f"get(auth={HIDDEN}, timeout=3)"
    assert redact("{'auth': ['ada', 'xy']}") == f"{{'auth': {HIDDEN}}}"
    for harmless in ("django.contrib.auth: no such user", "('auth', 'user')", "author='Ada'"):
        assert redact(harmless) == harmless
    assert redact_value(["auth", "user"]) == ["auth", "user"]


@pytest.mark.parametrize("chosen", [None, "order-7"])
def test_a_printed_call_has_its_task_id(chosen, task, api):
    id = task()(named).apply_async([1, SECRET], task_id=chosen).id

    def run(*words):
        return json.loads(command(*words, "--json"))

    Operation.objects.update(owner=api.user)
    letter = dead()
    printed = [
        *run("sekali", "dead-letters", "list"),
        run("sekali", "dead-letters", "show", letter.pk),
        *run("sekali", "calls", "show", id),
        *run("sekali", "calls", "find", 1)["calls"],
        *api.get("/api/v1/ops/dead-letters").json()["results"],
        api.get(f"/api/v1/ops/dead-letters/{letter.pk}").json(),
        *api.get("/api/v1/operations").json()["results"],
        api.get(f"/api/v1/operations/{letter.operation_id}").json(),
    ]
    assert [one["task_id"] for one in printed] == [id] * 8


@pytest.mark.in_ci("retry-options1")
@pytest.mark.parametrize(
    ("quoted_by", "options"),
    [("next attempt", PERSONAL), ("retry", PERSONAL), ("last retry", PERSONAL), ("retry", {})],
)
def test_an_error_hides_a_personal_value_that_a_retry_introduces(
    task, settings, listen, displays, quoted_by, options
):
    settings.SEKALI_HIDE_TEXT = False
    listen()

    @task(bind=True, sekali=options, max_retries=int(quoted_by != "last retry"))
    def forward(self, word):
        if word != SECRET:
            error = ValueError(f"Moved to {SECRET}") if "retry" in quoted_by else None
            new = (
                {"args": (SECRET,)}
                if self.max_retries
                else {"args": (), "kwargs": {"word": SECRET}}
            )
            raise self.retry(**new, exc=error, countdown=0)
        fail(word if quoted_by == "next attempt" else "another")

    forward.delay("first@example.com")
    testing.drain(raise_errors=False)
    for_viewers, _ = displays(DeadLetter.objects.get())
    assert bool(telling(for_viewers)) == (not options), telling(for_viewers)


@pytest.mark.parametrize("sort", ["operation", "task"])
def test_an_edit_through_rest_keeps_a_secret_that_stays_hidden(sort, task):
    plant(f"{sort}: named", task, None)
    letter, client = dead(), APIClient()
    client.force_authenticate(User.objects.create_superuser("script"))
    shown = client.get(f"/api/v1/ops/dead-letters/{letter.pk}").json()["payload"]

    def replay(old, new):
        payload = json.loads(json.dumps(shown).replace(old, new))
        body = {"action": "replay", "filter": {"id": str(letter.pk)}, "reason": "r"}
        body |= {"payload": payload}
        return client.post("/api/v1/ops/replay-runs", body, "json", HTTP_IDEMPOTENCY_KEY="k")

    assert replay(HIDDEN, f"{HIDDEN} and more").status_code == 422
    assert replay("4711", "4712").status_code == 201
    edited = str(ReplayRun.objects.get().payload)
    assert ("4712" in edited, WORD in edited, HIDDEN in edited) == (True, True, False)


@pytest.mark.parametrize("way", ["task: named", "task: personal", "operation: named"])
def test_the_export_has_personal_arguments_and_no_secret(way, task, admin_user):
    plant(way, task, None)
    result = {"access_token": SECRET, "plan": "gold"}
    Operation.objects.update(
        owner=admin_user, state="done", result=result, finished_at=Now(), due_at=None
    )
    (call,) = personal_data.export(admin_user.pk)
    assert "4711" in str(call["payload"])
    assert (WORD in str(call["payload"])) == way.endswith("personal")
    assert call["result"] == {"access_token": HIDDEN, "plan": "gold"}


@pytest.mark.parametrize("way", ["task", "starmap", "operation"])
def test_a_filter_finds_a_value_that_a_personal_argument_repeats(way, task, staff, chief):
    def mail(customer: int, context: dict, password: str, hint: str) -> None: ...

    arguments = 4711, {"customer": 4711, "name": "Jane"}, "Harbour", "Harbour"
    if way == "operation":
        operation("shop.mail", personal=["context"])(mail).enqueue(*arguments)
    else:
        declared = task(name="shop.mail", sekali={"personal": ["context"]})(mail)
        declaration.kind_of(declared)
        declared.delay(*arguments) if way == "task" else declared.starmap([arguments]).delay()
    row = Operation.objects.get()

    def is_selected(*condition):
        return call_filter._calls_that_match(row, [condition], False) == [True]

    assert is_selected("customer", "4711")
    assert not is_selected("hint", "Harbour")
    assert not is_selected("context", json.dumps(arguments[1]))
    for client in chief, staff(*VIEW):
        assert found(client, q="customer=4711") == {row.pk}
        assert found(client, q="hint=Harbour") == set()
    assert "4711" not in argument_values.summary(row)
