"""Each wrong program in ``project/shop`` is named, and no right one, however a test runs it."""

import re
from functools import cache

import pytest

from tests.docs.pages import read
from tests.faults.audit import run_pytest

pytestmark = pytest.mark.slow

#: In the order of the report.
EXPECTED = [
    "shop.tasks.confirm:lost:mail",
    "shop.tasks.dun:lost:shop.tasks.provider.notify",
    "shop.tasks.flag:lost:shop.Order",
    "shop.tasks.give_up:lost:shop.Order",
    "shop.tasks.hide:lost:mail",
    "shop.tasks.ignore_status:lost:POST",
    "shop.tasks.pay:lost:shop.tasks.award_points",
    "shop.tasks.report_spam:lost:shop.Item",
    "shop.views.submit:lost:shop.tasks.send_ok",
    "shop.tasks.credit:rows:shop.Order",
    "shop.tasks.credit_operation:rows:shop.Order",
    "shop.tasks.row_first:rows:shop.Item",
    "shop.tasks.add_book:race:shop.Item",
    "shop.tasks.add_book_operation:race:shop.Item",
    "shop.tasks.award:race:shop.Order",
    "shop.tasks.remind:race:shop.Order",
    "shop.views.revoke:race:shop.Order",
    "shop.views.send_draft:race:shop.Order",
    "shop.tasks.handler:crash:GET",
    "shop.tasks.on_failure:crash:GET",
    "shop.tasks.atomic_mail:repeated:mail",
    "shop.tasks.charge:repeated:shop.provider.charge",
    "shop.tasks.invite:repeated:mail",
    "shop.tasks.newsletter:repeated:mail",
    "shop.tasks.post:repeated:POST",
    "shop.tasks.post_operation:repeated:POST",
    "shop.tasks.nightly:race:shop.Item",
]
CREDIT, NIGHTLY = "shop.tasks.credit:rows:shop.Order", EXPECTED[-1]


@cache
def audit_of(project, way):
    env = {"WAY": way}
    if way == "commit":  # Django can't empty a database that has the example project's tables
        env["PGDATABASE"] = "faults_with_commits"
        project.lab.postgres.create(env["PGDATABASE"])
    return run_pytest(project, "--sekali-faults", "-W", "error", "check_programs.py", **env)


@pytest.fixture
def audit(project):
    return audit_of(project, "drain")


@pytest.mark.in_ci("drain", "eager", "direct")
@pytest.mark.parametrize("way", ["drain", "eager", "direct", "commit"])
def test_each_mistake_is_named_and_no_right_program(project, way):
    audit = audit_of(project, way)

    assert audit.ids == EXPECTED, audit.output
    assert re.search(r"= \d+ passed in", audit.output)
    tried, tasks = re.search(r"Tried (\d+) of (\d+) durable tasks and 8 views", audit.text).groups()
    assert int(tried) == int(tasks) - 1
    assert re.findall(r"(?m)^    \d+: (.*), as in", audit.output) == [
        "the task may ask the service before it repeats a request, but a mock answers"
    ]
    assert audit.exit_code == 1


def test_a_finding_names_the_line_that_has_the_mistake(project, audit):
    def line(name):
        file, number = re.search(rf"(?m)^shop\.\w+\.{name} \((.*):(\d+)\)$", audit.output).groups()
        return (project.path / file).read_text().splitlines()[int(number) - 1].strip()

    assert line("pay") == 'if new(pk).update(status="paid"):'
    assert line("submit").startswith("transaction.on_commit(")
    assert line("add_book") == "exists = Item.objects.filter(order=pk).exists()"
    assert line("handler").startswith("requests.get(")


def test_an_operation_gets_no_advice_that_only_a_task_can_take(audit):
    def fix(name):
        return re.search(rf"(?s)\nshop\.tasks\.{name} \(.*?Fix: (.*?)Test: ", audit.output)[1]

    assert "rerun_lost" in fix("atomic_mail")
    assert "rerun_lost" not in fix("post_operation")
    assert "idempotency key" in fix("post_operation")


def test_the_summary_says_what_was_not_tried(audit):
    assert "Sekali faults: test 1 of " in audit.output
    assert "Tasks that no passing test ran (1): shop.tasks.never_tested\n" in audit.text
    assert "declare (2): shop.provider.track, shop.provider.was_charged\n" in audit.text
    assert "This is no proof" in audit.text


def test_notes_and_accepted_findings_leave_the_exit_code_alone(project):
    accepted = f"sekali_accepted={CREDIT} Points are free.\nold:lost:mail It was repaired."
    tests = [f"check_programs.py::test_program[{name}]" for name in ("credit", "nightly")]
    audit = run_pytest(project, "--sekali-faults", "-o", accepted, *tests)

    assert (audit.exit_code, audit.ids) == (0, [NIGHTLY])
    assert "0 open findings, 1 note, 1 accepted." in audit.text
    assert "In sekali_accepted, but not found (1): old:lost:mail\n" in audit.text
    assert "In sekali_effects, but never called (2)" in audit.text


def test_an_acceptance_needs_a_reason(project):
    audit = run_pytest(project, "--sekali-faults", "-o", f"sekali_accepted={NIGHTLY}")

    assert audit.exit_code == pytest.ExitCode.USAGE_ERROR
    assert f"write a reason after {NIGHTLY}" in audit.output


def test_a_project_without_a_durable_task_is_told_so(project, audit):
    (project.path / "plain.py").write_text("def test_nothing(): pass")
    (project.path / "plain_settings.py").write_text("INSTALLED_APPS = []")
    plain = run_pytest(
        project, "--sekali-faults", "--noconftest", "--ds=plain_settings", "plain.py"
    )

    assert plain.exit_code == 1
    assert "Nothing was audited." in plain.output
    assert "Nothing was audited." not in audit.output
    assert "This project has no durable task" in plain.output
    assert "This project has no durable task" not in audit.output


def test_the_manual_shows_a_finding_as_it_is_printed(audit):
    shown = re.search(r"(?s)```text\n(shop\.tasks\.pay .*?)```", read("reference/faults"))[1]
    printed = audit.output.replace("check_programs.py::test_program[pay]", "{test}")
    assert re.sub("(?<=Test: ).*", "{test}", shown) in printed
