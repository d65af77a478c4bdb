"""Commands and the admin read lists and rates as people paste them, and drop nothing silently."""

import argparse

import pytest
from django.core.management import CommandError

from operations import testing
from operations.kinds import pasted_lists
from operations.management.rate_option import per_second
from operations.models import DeadLetter, KindControl, Operation, ReplayRun
from tests.operations.celery_tasks.test_nothing_silent import CANCEL, manage, push
from tests.operations.celery_tasks.test_pasted_values import in_command, in_form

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
    assert "gone: No such" in manage("sekali_tasks", "waiting", f"--id={spared};gone")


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
    assert f"{missing}\n2 match" in manage("dead_letters", "replay", text, "--dry-run")

    cut = admin_client.get("/admin/operations/deadletter/", {"q": (f"{first} " * 300)[:512]})
    assert "too long" in cut.text

    grouped = f"{first},00{second}"
    page = admin_client.get("/admin/operations/deadletter/", {"q": grouped}, follow=True)
    assert "thousands separator" in page.text
    with pytest.raises(CommandError, match="thousands separator"):
        manage("dead_letters", "discard", grouped, "--reason=Obsolete")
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
    assert "Each task" in manage("kinds", "limit", "shop.*", "--rate=5", "--reason=r")
    assert "Each task" not in manage("kinds", "limit", "shop.push", "--rate=6", "--reason=r")


@stored
def test_a_command_that_changes_nothing_says_so(push):
    assert UNCHANGED in manage("kinds", "resume", "shop.push", "--reason=r")
    push.delay(1, 5)
    testing.drain(raise_errors=False)
    manage("dead_letters", "replay", "--all")
    run = ReplayRun.objects.get().pk
    commands = [f"kinds {action} shop.push" for action in ("pause", "resume", "refuse", "accept")]
    commands += [f"replay_runs {action} {run}" for action in ("pause", "resume", "rate --rate=3")]
    for command in (*commands, "kinds limit shop.push --rate=5"):
        said = [manage(*command.split(), "--reason=r") for _ in range(2)]
        assert [UNCHANGED in each for each in said] == [False, True], command


@stored
def test_a_repeated_flag_is_used_or_named(push):
    said = manage("kinds", "limit", "shop.push", "--rate=5", "--rate", "7", "--reason=r")
    assert "--rate is given more than once" in said
    assert KindControl.objects.get(kind="celery:shop.push").rate == 7
    said = manage("leases", "--release=a", "--release=b", "--reason=r")
    assert [line[:14] for line in said.splitlines()] == ["Nobody holds a", "Nobody holds b"]
    push.delay(1, 5)
    testing.drain(raise_errors=False)
    edit = "dead_letters", "edit", DeadLetter.objects.get().pk, "--reason=r", "--dry-run"
    assert "seats: Only the last" in manage(*edit, "--set=seats=1", "--set=seats=2")
