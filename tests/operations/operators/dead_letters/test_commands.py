"""``manage.py sekali dead-letters`` and ``manage.py sekali bulk-actions``."""

import os
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command, execute_from_command_line

from operations.management import run_output
from operations.models import AuditEntry, DeadLetter, Operation, ReplayRun
from operations.operators.bulk_actions import progress
from tests.lab.accepting import owner
from tests.lab.commands import command as run
from tests.lab.commands import read
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.dead import KIND, advance, dead_letter, die, failure
from tests.operations.store.steps import in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def exit_code(*arguments: object) -> object:
    """Run a command that exits by itself."""
    with pytest.raises(SystemExit) as exited:
        run(*arguments)
    return exited.value.code


@pytest.mark.quick
def test_the_list_takes_the_shared_filter() -> None:
    """In lines for people, and in JSON."""
    letter = dead_letter(how=failure(message="no\tanswer\nin 5 s \x1b[2J"))
    dead_letter("scripted.fifo")
    text = run("sekali", "dead-letters", "list", "--task", KIND)
    assert text.startswith(f"{letter.pk}\topen\t{KIND}\tRuntimeError\t")
    assert text.count("\n") == 1
    assert "\x1b" not in text
    assert [row["id"] for row in read("sekali", "dead-letters", "list", "--text", "answer")] == [
        letter.pk
    ]
    assert len(read("sekali", "dead-letters", "list", "--limit", 1)) == 1
    with pytest.raises(CommandError, match="since"):
        run("sekali", "dead-letters", "list", "--since", "yesterday")


def test_the_causes_are_listed_the_largest_first() -> None:
    """Each with the signature by which its letters are replayed."""
    dead_letter(how=failure("b" * 64, "rare"))
    for _ in range(2):
        dead_letter(how=failure("a" * 64, "often"))
    header, first, second = run("sekali", "dead-letters", "causes").splitlines()
    assert header == "CAUSE\tOPEN\tTASKS\tERROR\tMESSAGE"
    assert first == f"{'a' * 12}\t2\t{KIND}\tRuntimeError\toften"
    assert second.endswith("\trare")
    (largest,) = read("sekali", "dead-letters", "causes", "--limit", 1)
    for group in (largest["signature"], first.split()[0]):
        assert f"2 match: 2 {KIND}" in run(
            "sekali", "dead-letters", "replay", "--cause", group, "--dry-run"
        )


def test_the_table_of_causes_leaves_out_tasks_without_an_open_letter() -> None:
    dead_letter(how=failure("a" * 64))
    settled = dead_letter("scripted.fifo", how=failure("a" * 64))
    assert "scripted.fifo" in run("sekali", "dead-letters", "causes")
    run("sekali", "dead-letters", "discard", settled.pk, "--reason=Obsolete")
    advance(ReplayRun.objects.get(), 2)
    assert run("sekali", "dead-letters", "causes").splitlines()[1].split("\t")[1:3] == ["1", KIND]
    assert set(read("sekali", "dead-letters", "causes")[0]["kinds"]) == {KIND, "scripted.fifo"}


def test_an_empty_list_says_so_on_standard_error(capsys) -> None:
    call_command("sekali", "dead-letters", "list")
    assert capsys.readouterr() == ("", "No dead letter matches.\n")
    assert read("sekali", "dead-letters", "list") == []
    dead_letter()
    assert run("sekali", "dead-letters", "list", "--limit=0") == ""


def test_a_short_signature_never_selects_two_causes() -> None:
    for end in "bc":
        dead_letter(how=failure("a" * 63 + end, "similar"))
    with pytest.raises(CommandError, match="Several signatures"):
        run("sekali", "dead-letters", "replay", "--cause", "a" * 12, "--dry-run")
    assert read("sekali", "dead-letters", "list", "--cause", "a") == []


@pytest.mark.quick
def test_one_letter_is_shown_with_its_history() -> None:
    """And how often its operation has died."""
    letter = dead_letter(label="x")
    shown = read("sekali", "dead-letters", "show", letter.pk)
    assert (shown["payload"]["label"], shown["deaths"]) == ("x", 1)
    assert [attempt["outcome"] for attempt in shown["history"]] == ["dead"]
    assert "\nArguments  " in run("sekali", "dead-letters", "show", letter.pk)
    with pytest.raises(CommandError, match="no dead letter 0"):
        run("sekali", "dead-letters", "show", 0)


@pytest.mark.quick
def test_a_replay_names_its_author_and_can_be_undone() -> None:
    """A dry run changes nothing. Without any filter it needs --all."""
    letter = dead_letter()
    owner("ada")
    with pytest.raises(CommandError, match="--all"):
        run("sekali", "dead-letters", "replay")
    assert "1 match" in run("sekali", "dead-letters", "replay", letter.pk, "--dry-run")
    assert read("sekali", "dead-letters", "replay", "--all", "--dry-run")["kinds"] == {KIND: 1}
    assert not ReplayRun.objects.exists()
    (started,) = read("sekali", "dead-letters", "replay", letter.pk, "--by", "ada")
    assert started["author"] == "ada"
    assert "already been started" in run("sekali", "dead-letters", "replay", letter.pk)
    (undone,) = read("sekali", "bulk-actions", "cancel", started["id"], "--reason", "a mistake")
    assert undone["state"] == "cancelled"
    entry = AuditEntry.objects.get(action="run.cancel")
    assert entry.author_name.startswith("command line: ")
    with pytest.raises(CommandError, match="is cancelled"):
        run("sekali", "bulk-actions", "resume", started["id"])
    with pytest.raises(CommandError, match="no run 0"):
        run("sekali", "bulk-actions", "show", 0)


def test_the_exit_code_tells_whether_all_succeeded() -> None:
    """The command waits for the end of the run."""
    letter = dead_letter()
    (started,) = read("sekali", "dead-letters", "replay", "--all")
    found = ReplayRun.objects.get(pk=started["id"])
    advance(found, 2)
    thread, answers = in_thread(
        lambda: exit_code("sekali", "bulk-actions", "show", found.pk, "--wait")
    )
    assert letter.operation_id is not None
    die(letter.operation_id)
    advance(found)
    thread.join(timeout=120)
    assert ReplayRun.objects.get().state == "done"
    assert answers == [3]
    assert "\t1 dead again, e.g. " in run("sekali", "bulk-actions", "show", found.pk)
    (shown,) = read("sekali", "bulk-actions", "show", found.pk)
    assert shown["not_succeeded"][0]["why"] == "RuntimeError: boom"


def test_who_waits_is_told_that_nobody_carries_the_run_out(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command goes on waiting: a dispatcher may come."""
    monkeypatch.setattr(run_output, "STALLED", 0)
    dead_letter()
    (started,) = read("sekali", "dead-letters", "replay", "--all")
    thread, answers = in_thread(
        lambda: exit_code("sekali", "bulk-actions", "show", started["id"], "--wait")
    )
    wait_until(lambda: "No dispatcher is processing run" in capsys.readouterr().err)
    run("sekali", "bulk-actions", "cancel", started["id"])
    thread.join(timeout=120)
    assert answers == [3]


@pytest.mark.quick
def test_a_discard_needs_a_reason() -> None:
    """Then it is a run like a replay."""
    letter = dead_letter()
    with pytest.raises(CommandError, match="--reason"):
        run("sekali", "dead-letters", "discard", letter.pk)
    run("sekali", "dead-letters", "discard", letter.pk, "--reason", "not wanted")
    advance(ReplayRun.objects.get(), 2)
    assert DeadLetter.objects.get().state == "discarded"


def test_a_payload_is_edited_by_its_members() -> None:
    """What is not named stays."""
    letter = dead_letter(label="wrong", number=7)
    edit = ("sekali", "dead-letters", "edit", letter.pk, "--reason", "mended")
    assert 'label: "wrong" -> "right"' in run(*edit, "--set", "label=right", "--dry-run")
    with pytest.raises(CommandError, match="not valid"):
        run(*edit, "--set", "number=many")
    run(*edit, "--set", "label=right")
    advance(ReplayRun.objects.get(), 2)
    payload = Operation.objects.get().payload
    assert (payload["label"], payload["number"]) == ("right", 7)
    with pytest.raises(CommandError, match="Only a compensation"):
        run(
            "sekali", "dead-letters", "settle", letter.pk, "--reference", "t", "--reason", "by hand"
        )


def test_runs_are_listed_and_controlled() -> None:
    """Newest first."""
    dead_letter()
    run("sekali", "dead-letters", "replay", "--task", KIND)
    run("sekali", "dead-letters", "discard", "--all", "--reason", "x")
    assert [row["action"] for row in read("sekali", "bulk-actions", "list")] == [
        "discard",
        "replay",
    ]
    id = ReplayRun.objects.latest("pk").pk
    assert "paused (By command line" in run("sekali", "bulk-actions", "pause", id)
    assert read("sekali", "bulk-actions", "resume", id, "--rate", 3)[0]["rate"] == 3
    assert read("sekali", "bulk-actions", "rate", id, "--rate", 4)[0]["rate"] == 4
    with pytest.raises(CommandError, match="at least"):
        run("sekali", "bulk-actions", "rate", id, "--rate", "nan")
    progress.advance_runs()
    assert "1 letter:" in run("sekali", "bulk-actions", "list")


def test_a_new_run_reports_how_many_letters_match():
    dead_letter()
    dead_letter()
    started = run("sekali", "dead-letters", "replay", "--all")
    assert "2 letters: 2 waiting" in started
    assert "Warning" not in started
    other = run("sekali", "dead-letters", "replay", "--task", "scripted.fifo")
    assert "no open dead letters match" in other


@pytest.mark.parametrize("typo", [("--knid", "x"), ("--task", ""), ("--text", " ")])
def test_a_mistyped_or_empty_filter_is_refused(typo):
    dead_letter()
    with pytest.raises(CommandError, match=typo[0].lstrip("-")):
        run("sekali", "dead-letters", "discard", "--category", "bug", *typo, "--reason", "x")
    assert not ReplayRun.objects.exists()


@pytest.mark.parametrize("terminal", [True, False])
def test_only_a_terminal_gets_a_progress_bar(terminal, monkeypatch, capsys):
    dead_letter()
    monkeypatch.setattr("sys.stderr.isatty", lambda: terminal)
    clock = SimpleNamespace(sleep=lambda _: advance(ReplayRun.objects.get()), monotonic=lambda: 0)
    monkeypatch.setattr(run_output, "time", clock)
    run("sekali", "dead-letters", "discard", "--all", "--reason", "x", "--wait")
    assert ("1/1" in capsys.readouterr().err) == terminal


def test_a_closed_pipe_causes_no_traceback(monkeypatch):
    dead_letter()
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as pipe, monkeypatch.context() as patch:
        patch.setattr("sys.stdout", pipe)
        patch.setattr("django.setup", lambda: None)  # it would replace the handlers of all loggers
        with pytest.raises(SystemExit, match="141"):
            execute_from_command_line(
                ["manage.py", "sekali", "dead-letters", "list", "--skip-checks"]
            )


@pytest.mark.parametrize(
    "command",
    [
        ("sekali", "dead-letters", "replay", "--wait", "--task"),
        ("sekali", "dead-letters", "discard", "--reason", "x", "--dry-run", "--task"),
        ("sekali", "dead-letters", "list", "--task"),
        ("sekali", "tasks", "pause", "--reason", "x"),
    ],
)
def test_a_mistyped_kind_is_an_error_that_suggests_the_nearest(command):
    for typo in ("scripted.locla", "scripted.Local"):
        with pytest.raises(CommandError, match=f"no task '{typo}'. Did you mean '{KIND}'"):
            run(*command, typo)
    assert not ReplayRun.objects.exists()


def test_other_names_are_checked_too_and_those_of_removed_code_are_known():
    letter = dead_letter()
    DeadLetter.objects.update(kind="shop.removed", dependency="courier")
    assert str(letter.pk) in run(
        "sekali", "dead-letters", "list", "--task=shop.removed", "--service=courier"
    )
    for typo, text in (("--service=curier", "mean 'courier'"), ("--owner=nobody", "no user")):
        with pytest.raises(CommandError, match=text):
            run("sekali", "dead-letters", "replay", typo)


@pytest.mark.usefixtures("locks")
@pytest.mark.parametrize("feed", ["\n", "\r", "\u2028", "\x85"])
def test_users_text_starts_no_line_of_its_own(feed):
    forged = f"boom{feed}FORGED{feed}{' ' * 21}FORGED"
    letter = dead_letter(how=failure(message=forged), label=forged)
    DeadLetter.objects.update(traceback=forged, idempotency_key=forged)
    letter.operation.logs.create(attempt=1, started_at=letter.created_at, text=forged)
    run("sekali", "dead-letters", "discard", letter.pk, "--reason", forged)
    ReplayRun.objects.update(pause_reason=forged, author_name=forged)
    for command in (
        ("sekali", "calls", "show", letter.operation_id),
        ("sekali", "dead-letters", "show", letter.pk),
        ("sekali", "dead-letters", "list"),
        ("sekali", "bulk-actions", "list"),
    ):
        text = run(*command)
        assert "FORGED" in text
        assert not [line for line in text.splitlines() if line.strip().startswith("FORGED")]
