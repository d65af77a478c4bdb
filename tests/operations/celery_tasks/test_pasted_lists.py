"""Commands and the admin read lists and rates as people paste them, and drop nothing silently."""

import argparse
import uuid

import pytest
from django.core.management import CommandError
from django.forms import ValidationError

from operations import testing
from operations.kinds import pasted_lists
from operations.management.rate_option import per_second
from operations.models import DeadLetter, KindControl, Operation, ReplayRun
from tests.lab.commands import command as manage
from tests.operations.celery_tasks.console_tasks import CANCEL, push
from tests.operations.celery_tasks.typed_values import in_command, in_form
from tests.operations.requests.rows import failed

pytestmark = pytest.mark.slow
stored = pytest.mark.usefixtures("database", "locks")

__all__ = ["push"]

BARE_ROWS = ["{}, {}", "{};{};"]
FORMS = [
    *BARE_ROWS,
    "\ufeff{}\r\n{}\r",
    "{}\r{}",
    "{}\u2028{}",
    '"{}"\n"{}"',
    "[{}, {}]",
    '\ufeff"Our id"\r\n"{}"\r\n\r\n"{}"\r\n',
]
FORMS_OF_IDS = [*FORMS, "['{}', '{}']", "“{}”, “{}”", "[\n {},\n {}\n]"]
UNCHANGED = "Nothing was changed."


@pytest.mark.quick
@pytest.mark.parametrize("form", [*FORMS_OF_IDS, "{},{}", "{{{},{}}}", "id {} {}"])
def test_numbers_are_read_in_each_form(form):
    assert pasted_lists.numbers(form.format(101, 102)) == ["101", "102"]


@pytest.mark.parametrize("form", FORMS)
def test_a_list_argument_is_read_in_each_form(form):
    assert in_form(form.format(4711, 4712), list[int]) == [4711, 4712]


def test_a_command_says_what_became_of_a_header():
    assert in_command("id\n1\n2", list[int]) == ([1, 2], True)
    assert in_command("id\nA1\nA2", list[str]) == (["id", "A1", "A2"], True)


@pytest.mark.parametrize(
    "text", ["1,002", "7 1,002", "1\u202f002", '"1,234"', "1.002", "id\n1,234", "1,234;1,235"]
)
def test_a_number_with_grouped_digits_is_not_split(text):
    with pytest.raises(ValueError, match="thousands separator"):
        pasted_lists.numbers(text)


@pytest.mark.parametrize("text", ["id,tries\n5,3", "5;3\n6;2", "except 5", "id\n", "[]", "\ufeff"])
def test_a_table_or_a_word_is_no_list_of_numbers(text):
    with pytest.raises(ValueError, match="column"):
        pasted_lists.numbers(text)


@stored
@pytest.mark.parametrize("own", ["", "order-{}", "order {}"])
def test_task_ids_are_read_in_each_form_and_unknown_ones_are_named(push, own):
    spared = push.delay(1, 1).id
    for number, form in enumerate(FORMS_OF_IDS):
        if own and form in BARE_ROWS:
            continue  # the row could be one unknown id
        id = push.apply_async([1, 1], task_id=own.format(number) or None).id
        said = manage(*CANCEL, "--id", form.format(id, "gone"))
        assert said.endswith("gone: No such call is waiting.\nCancelled calls: 1.\n"), form
    assert Operation.objects.get(state="pending").task_id == spared
    assert "gone: No such" in manage("sekali", "calls", "list", f"--id={spared};gone")


@stored
def test_an_exact_task_id_wins_and_no_part_of_another_is_selected(push):
    for id in ("a", "b", "1", "a;b", "[a]", '"b"'):
        push.apply_async([1, 1], task_id=id)
    manage(*CANCEL, "--id=a;b", '--id=[a]\n"b"')
    for text in ("1,002", "[1,002]", "order,1", "[]", "a,eu", "a;42", "a, b[0]"):
        with pytest.raises(CommandError, match="thousands" if "002" in text else "No such"):
            manage(*CANCEL, "--id", text)
    assert {call.task_id for call in Operation.objects.filter(state="pending")} == {"a", "b", "1"}
    assert manage(*CANCEL, "--id=b;a;").endswith("Cancelled calls: 2.\n")


@stored
def test_the_command_and_the_search_read_ids_of_dead_letters_alike(push, admin_client):
    for account in range(3):
        push.delay(account, 5)
    testing.drain(raise_errors=False)
    first, second, _ = DeadLetter.objects.order_by("pk").values_list("pk", flat=True)
    text, missing = f'id "{first}";"{second}";999999', "dead letter matches these ids: 999999."
    page = admin_client.get("/admin/operations/deadletter/", {"q": text})
    assert [letter.pk for letter in page.context["cl"].result_list] == [second, first]
    assert missing in page.text
    assert f"{missing}\n2 match" in manage("sekali", "dead-letters", "replay", text, "--dry-run")

    cut = admin_client.get("/admin/operations/deadletter/", {"q": (f"{first} " * 300)[:512]})
    assert "too long" in cut.text

    grouped = f"{first},00{second}"
    page = admin_client.get("/admin/operations/deadletter/", {"q": grouped}, follow=True)
    assert "thousands separator" in page.text
    with pytest.raises(CommandError, match="thousands separator"):
        manage("sekali", "dead-letters", "discard", grouped, "--reason=Obsolete")
    assert not ReplayRun.objects.exists()

    letters = "/admin/operations/deadletter/"
    for ids in (text, f"{first},{second}, 999999", f"[{first}, {second}, 999999]"):
        page = admin_client.get(letters, {"id": ids})
        assert [letter.pk for letter in page.context["cl"].result_list] == [second, first]
        assert missing in page.text
        page = admin_client.get(f"{letters}decide/", {"action": "discard", "id": ids})
        assert page.context["preview"].count == 2
    for ids, error in {grouped: "thousands separator", "[]": "not a", "<b>": "&lt;b&gt;"}.items():
        for address in (f"{letters}?", f"{letters}decide/?action=discard&"):
            page = admin_client.get(f"{address}id={ids}")
            assert (page.status_code, error in page.text) == (400, True)


@pytest.mark.parametrize(
    ("text", "rate"),
    {
        "250000/day": 250_000 / 86_400,
        "5,000/hour": 5_000 / 3_600,
        "100 per minute": 100 / 60,
        "900 requests per 15 minutes": 1,
        "0.125/s": 0.125,
        "16.667/s": 16.667,
        "1.2000/min": 1.2 / 60,
        "1.200": 1.2,
    }.items(),
)
def test_a_rate_is_read_as_providers_print_it(text, rate):
    assert per_second(text) == rate


@pytest.mark.parametrize("text", ["1.200/min", "1,5/s", "0,125/s", "5/M", "0/s"])
def test_an_unclear_rate_is_rejected(text):
    with pytest.raises(argparse.ArgumentTypeError, match="thousands" if "." in text else "neither"):
        per_second(text)


@stored
def test_a_limit_for_a_pattern_says_that_each_task_gets_it(push):
    assert "Each task" in manage("sekali", "tasks", "limit", "shop.*", "--rate=5", "--reason=r")
    assert "Each task" not in manage(
        "sekali", "tasks", "limit", "shop.push", "--rate=6", "--reason=r"
    )


@stored
def test_a_command_that_changes_nothing_says_so(push):
    assert UNCHANGED in manage("sekali", "tasks", "resume", "shop.push", "--reason=r")
    push.delay(1, 5)
    testing.drain(raise_errors=False)
    manage("sekali", "dead-letters", "replay", "--all")
    run = ReplayRun.objects.get().pk
    commands = [
        f"sekali tasks {action} shop.push" for action in ("pause", "resume", "refuse", "accept")
    ]
    commands += [
        f"sekali bulk-actions {action} {run}" for action in ("pause", "resume", "rate --rate=3")
    ]
    for command in (*commands, "sekali tasks limit shop.push --rate=5"):
        said = [manage(*command.split(), "--reason=r") for _ in range(2)]
        assert [UNCHANGED in each for each in said] == [False, True], command


@stored
def test_a_repeated_flag_is_used_or_named(push):
    said = manage("sekali", "tasks", "limit", "shop.push", "--rate=5", "--rate", "7", "--reason=r")
    assert "--rate is given more than once" in said
    assert KindControl.objects.get(kind="celery:shop.push").rate == 7
    said = manage("leases", "--release=a", "--release=b", "--reason=r")
    assert [line[:14] for line in said.splitlines()] == ["Nobody holds a", "Nobody holds b"]
    push.delay(1, 5)
    testing.drain(raise_errors=False)
    edit = "sekali", "dead-letters", "edit", DeadLetter.objects.get().pk, "--reason=r", "--dry-run"
    assert "seats: Only the last" in manage(*edit, "--set=seats=1", "--set=seats=2")


UNCLEAR = {
    '"234","1"\n"235","2"': "several columns",
    "234\t1\n235\t2": "several columns",
    "234\t1\r\n235\t\r\n": "several columns",
    "234;1\n235;2": "several columns",
    **{f"1{space}234": "thousands separator" for space in "\u202f\u2009\u00a0"},
    "2\n1\u202f234": "thousands separator",
}


@stored
@pytest.mark.parametrize(("text", "cause"), [*UNCLEAR.items(), ("234  1\n235  2", "several col")])
def test_a_table_or_a_grouped_number_selects_nothing(push, admin_client, text, cause):
    for id in ("1", "2", "234", "235"):
        push.apply_async([1, 1], task_id=id)
    for command in ("sekali", "dead-letters", "discard", "--reason=r"), (*CANCEL, "--id"):
        with pytest.raises(CommandError, match=cause):
            manage(*command, text)
    for field in ("q", "id"):
        assert cause in admin_client.get("/admin/operations/deadletter/", {field: text}).text
    push.apply_async([1, 1], task_id=text)
    manage(*CANCEL, "--id", text)
    assert Operation.objects.get(state="cancelled").task_id == text


@pytest.mark.parametrize("text", ["234\t1 235\t2", "234;1 235;2", "234\t1 235\t 236\t2"])
def test_a_table_is_refused_after_a_search_box_has_joined_its_rows(text):
    with pytest.raises(pasted_lists.Unclear, match="several columns"):
        pasted_lists.numbers(text)


@pytest.mark.parametrize(
    "text",
    ["1 2 3 456", "1,2,3,456", "1, 2\n3, 456", "1\n2 3\n456", "1\t2\t3\t456", "1\t\n2\n 3\n456"],
)
def test_lists_that_scripts_write_are_no_table(text):
    assert pasted_lists.numbers(text) == ["1", "2", "3", "456"]


@pytest.mark.parametrize(("text", "cause"), [*UNCLEAR.items(), ("234,1\n235,2", "several col")])
def test_a_table_or_a_grouped_number_is_no_list_of_values_but_may_be_a_text(text, cause):
    for read in (in_form, in_command):
        for annotation in (list[int], list[str]):
            with pytest.raises(ValidationError, match=cause):
                read(text, annotation)
    assert in_command(text, str)[0] == in_command(text)[0] == text.replace("\r", "")


@pytest.mark.parametrize("items", [["A-1", "B-2"], ["ann", "bo"], ["Smith, Ada", "Lee, Bo"]])
@pytest.mark.parametrize(
    "form",
    ["'{}', '{}'", '"{}",\n"{}",', "{},\r\n{},\r\n", "“{}”\n“{}”", "('{}', '{}')", "{}\n, {}"],
)
def test_items_lose_the_quotes_and_commas_around_them(form, items):
    assert in_form(form.format(*items), list[str]) == items


@pytest.mark.parametrize("text", ["id,tries\n234,1\n235,2", "234,1\n235,2\n,\n,\n"])
def test_a_header_or_an_empty_row_hides_no_column(text):
    with pytest.raises(ValidationError, match="several columns"):
        in_form(text, list[str])


def test_items_keep_their_own_punctuation():
    assert in_form('"O\'Brien"\n"a,"', list[str]) == ["O'Brien", "a,"]
    assert in_form("'t Hooft\nJones'\na; b", list[str]) == ["'t Hooft", "Jones'", "a; b"]
    assert in_form("select 1;\nselect 2;", list[str]) == ["select 1;", "select 2;"]
    assert in_form("1, 2,\n3, 4", list[int]) == [1, 2, 3, 4]


AROUND_A_UUID = ["{}", "[UUID('{}')]", "shop.push[{}]", "`{}`", "See {}.", "Call {} failed 3 times"]


@pytest.mark.in_ci("lower-lower")
@stored
@pytest.mark.parametrize("case", [str.lower, str.upper])
@pytest.mark.parametrize("own", [lambda _: None, str.lower, str.upper])
def test_a_uuid_is_found_inside_other_text(push, admin_client, own, case):
    push.apply_async([1, 1], task_id="3")
    for form in AROUND_A_UUID:
        id = push.apply_async([1, 1], task_id=own(str(uuid.uuid4()))).id
        text = form.format(case(id))
        assert id in manage("sekali", "calls", "show", text)
        assert id in manage("sekali", "calls", "show", text, "--json")
        page = admin_client.get("/admin/operations/operation/", {"q": text})
        assert [call.task_id for call in page.context["cl"].result_list] == [id], form
        assert manage(*CANCEL, "--id", text) == "Cancelled calls: 1.\n", form
    assert Operation.objects.get(state="pending").task_id == "3"


@stored
def test_a_uuid_in_another_id_selects_nothing(push):
    spared = push.delay(1, 1).id
    exact = push.apply_async([1, 1], task_id=f"undo[{spared}]").id
    manage("sekali", "calls", "cancel", exact, "--reason=r")
    joined = [text for mark in "-:./#|@=+(" for text in (f"undo{mark}{spared}", f"{spared}{mark}2")]
    for text in (exact, *joined):
        with pytest.raises(CommandError, match="No such"):
            manage(*CANCEL, "--id", text)
    assert Operation.objects.get(state="pending").task_id == spared


@stored
def test_a_request_id_does_not_act_on_the_uuid_in_it(push):
    spared, meant = push.delay(1, 1).id, push.delay(1, 1).id
    Operation.objects.filter(pk=meant).update(request_id=f"task[{spared}]")
    manage("sekali", "calls", "cancel", f"task[{spared}]", "--reason=r")
    assert Operation.objects.get(state="pending").task_id == spared
    manage("sekali", "calls", "cancel", f"`{spared}`", "--reason=r")
    assert not Operation.objects.filter(state="pending").exists()


@stored
def test_a_known_word_is_selected_beside_unknown_words_and_a_uuid(push):
    push.apply_async([1, 1], task_id="nightly")
    text = f"nightly weekly monthly {push.delay(1, 1).id}"
    assert manage(*CANCEL, "--id", text).endswith("Cancelled calls: 2.\n")


@stored
def test_a_request_is_found_by_a_uuid_inside_other_text():
    row = failed(key := str(uuid.uuid4()))
    for id in (key.upper(), row.public_id):
        assert key in manage("sekali", "requests", "find", f"`{id}`")
    with pytest.raises(CommandError, match="invalid UUID"):
        manage("sekali", "requests", "checked", f"{row.public_id} or {key}", "--reason=r")
    manage("sekali", "requests", "checked", repr(row.public_id), "--reason=r")
    assert key not in manage("sekali", "requests", "unknown")
