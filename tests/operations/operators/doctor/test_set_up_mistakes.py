"""The mistakes of set-up that ``manage.py check`` names, in a project as a new user writes it."""

import re

import pytest
from celery import Celery

from operations.celery.tasks import mistakes
from tests.docs.pages import blocks, new_project, on_test_servers, read

pytestmark = pytest.mark.slow

IMPORT = "from mysite.celery import app"
DURABLE = "make_durable(app)"
HEAD = """from celery import Task, shared_task
from locks import leased
from operations import operation
"""
ATOMIC = '@shared_task(sekali={"atomic": True})\ndef credit(pk): ...\n'
DRAIN = "from operations.testing import drain; drain()"


class Project:
    """``django-admin startproject``, with the files of some pages of the manual."""

    def __init__(self, host):
        self.host = host
        host.run("-m", "django", "startproject", "mysite", ".")
        host.append("shop/__init__.py", "")
        self.set("del MAILERS")  # ``check --deploy`` rejects the console backend of a new project

    def follow(self, *pages):
        for page in pages:
            for _, file, code in blocks(on_test_servers(read(page), self.host)):
                if file:
                    self.host.append(file, code)

    def set_up_celery(self):
        name = self.host.env["PGDATABASE"]
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": name}
        self.set(f"DATABASES = {{'default': {database}}}", "INSTALLED_APPS += ['shop']")
        self.set(f"CELERY_BROKER_URL = {self.host.lab.broker.url!r}")

    def set(self, *lines):
        self.host.append("mysite/settings.py", "\n".join(lines))

    def write(self, file, text):
        (self.host.path / file).write_text(text)

    def replace(self, file, old, new):
        text = (self.host.path / file).read_text()
        assert old in text
        self.write(file, text.replace(old, new))

    def manage(self, *arguments):
        done = self.host.attempt("manage.py", *arguments)
        assert "Traceback" not in done.stderr, done.stderr
        self.status = done.returncode
        return done.stdout + done.stderr

    def warnings(self, *options, status=0):
        """Return the code and the text of each of Sekali's warnings and errors."""
        said = self.manage("check", *options)
        assert self.status == status, said
        return re.findall(r"\((?:operations|locks)\.(\w+)\) (.*\n.*)", said)


@pytest.fixture
def empty(lab, database, broker, tmp_path):
    return Project(new_project(lab, tmp_path, database))


@pytest.fixture
def project(empty):
    empty.follow("install", "guides/tasks")
    empty.set_up_celery()
    empty.write("shop/tasks.py", HEAD + ATOMIC)
    return empty


@pytest.mark.in_ci("guide")
@pytest.mark.parametrize("page", ["guide", "tutorial", "readme"])
def test_the_set_ups_of_the_manual_are_silent(empty, page):
    if page == "tutorial":
        empty.follow("tutorial")
    else:
        empty.follow(*(["../README"] if page == "readme" else ["install", "guides/tasks"]))
        empty.set_up_celery()
    if page == "readme":  # what its text takes for granted
        assert "Give your tasks [a time limit]" in read("../README")
        empty.set("CELERY_TASK_SOFT_TIME_LIMIT = 600")
        empty.write("mysite/__init__.py", IMPORT)
        empty.write("shop/models.py", "Order = None")
        empty.write("shop/provider.py", "")
    assert empty.warnings("--deploy") == []
    assert re.search(r"shop\.tasks\.\w+: durable", empty.manage("sekali", "tasks", "describe"))


def test_removed_settings_stop_neither_check_nor_migrate(project):
    project.set("SEKALI_DEFAULTS = '0.17'")
    project.host.env |= {"SEKALI_DEFAULTS": "0.17", "SEKALI_STRICT_CHECKS": "0"}
    assert [code for code, _ in project.warnings()] == ["W018", "W018"]
    assert "There is no setting SEKALI_DEFAULTS." in project.manage("migrate")
    assert project.status == 0
    project.set("SEKALI_HIDE_TEXTS = False")
    assert "Did you mean SEKALI_HIDE_TEXT?" in project.manage("migrate")
    assert project.status == 1


def test_all_reports_name_the_missing_import(project):
    project.write("mysite/__init__.py", "")
    ((code, text),) = project.warnings(status=1)
    assert code == "E063"
    assert "shop.tasks.credit (shop/tasks.py:4)" in text
    cause, hint = text.split("\n\tHINT: ")
    assert hint == f"Add '{IMPORT}' and 'app.set_default()' to mysite/__init__.py."

    described, doctor = project.manage("sekali", "tasks", "describe"), project.manage("doctor")
    assert project.status == 1
    drained = project.manage("shell", "-c", DRAIN)
    assert (cause in described, doctor.count(cause), cause in drained) == (True, 1, True)
    assert "runs again" not in described
    assert "sekali_worker" not in described + doctor


def test_drain_warns_a_test(project):
    project.write("mysite/__init__.py", "")
    as_test = f"import unittest; unittest.FunctionTestCase(lambda: exec({DRAIN!r})).run()"
    said = project.manage("shell", "-c", as_test)
    assert "RuntimeWarning: drain() has run nothing" in said


@pytest.mark.parametrize(
    ("call", "tasks", "codes"),
    [
        pytest.param("", "@shared_task\ndef credit(pk): ...", [], id="step 1"),
        pytest.param("make_durable(app, only=[])", "@shared_task\ndef credit(pk): ...", [], id="2"),
        pytest.param("make_durable(app, only=['shop.*'])", ATOMIC, [], id="step 3"),
        pytest.param("", "@shared_task(sekali=False)\ndef credit(pk): ...", [], id="left out"),
        pytest.param("", ATOMIC, ["E063"], id="options too early"),
        pytest.param("", ATOMIC.replace("atomic", "rerun_lost"), ["W063"], id="needs no row"),
    ],
)
@pytest.mark.in_ci("step 1", "options too early")
def test_only_options_need_the_durable_application(project, call, tasks, codes):
    project.replace("mysite/celery.py", DURABLE, call)
    project.write("shop/tasks.py", HEAD + tasks)
    found = project.warnings("--deploy", status=int("E063" in codes))
    assert [code for code, _ in found] == codes
    assert all("Call make_durable(app)" in text for _, text in found)


@pytest.mark.parametrize(("option", "codes"), [("atomic", ["E020"]), ("rerun_lost", [])])
def test_an_option_that_needs_a_row_is_refused_with_only_locks(project, option, codes):
    project.set(
        "INSTALLED_APPS.remove('operations')",
        "MIDDLEWARE = [each for each in MIDDLEWARE if not each.startswith('operations')]",
    )
    project.replace("mysite/celery.py", "from operations.celery import make_durable", "")
    project.replace("mysite/celery.py", "make_durable(app)", "")
    project.write(
        "shop/tasks.py", f"from celery import shared_task\n{ATOMIC.replace('atomic', option)}"
    )
    assert [code for code, _ in project.warnings(status=len(codes))] == codes


MISTAKES = """
@leased("order:{pk}", ttl=30)
@shared_task(sekali={"rerun_lost": True}, soft_time_limit=5)
def above(pk): ...

@shared_task(sekali={"rerun_lost": True}, time_limit=5)
@leased("order:order_id", ttl=30)
def constant(order_id): ...

@shared_task(sekali={"atomic": True})
def unlimited(): ...

@operation("shop.refund")
@leased("order_id", ttl=30)
def refund(order_id: int) -> None: ...
"""
RIGHT_TWINS = """
@shared_task(sekali={"rerun_lost": False}, soft_time_limit=5)
@leased("order:{order_id}", ttl=30)
def below(order_id): ...

class Limited(Task):
    time_limit = 5

@shared_task(base=Limited)
def inherited(): ...

@shared_task(sekali=False)
def left_to_celery(): ...
"""


@pytest.fixture
def mistaken(project):
    project.set("del CELERY_TASK_SOFT_TIME_LIMIT")
    project.write("shop/tasks.py", HEAD + MISTAKES + RIGHT_TWINS)
    return project


def test_each_mistake_is_named_with_its_line_and_no_twin_is(mistaken):
    said = mistaken.manage("check", "--deploy")
    assert mistaken.status == 1
    found = re.findall(r"\(operations\.(\w+)\) (.*)", said)
    places = [(code, re.findall(r"(\w+) \(shop/tasks\.py:(\d+)\)", text)) for code, text in found]
    assert sorted(places) == [
        ("E061", [("above", "5")]),
        ("W064", [("constant", "9")]),
        ("W064", [("refund", "16")]),
        ("W066", [("unlimited", "13")]),
    ]
    mistaken.set("SILENCED_SYSTEM_CHECKS = ['operations.E061']")
    assert {code for code, _ in mistaken.warnings()} == {"W064"}


def test_doctor_notes_the_mistakes_that_are_not_silenced(mistaken):
    mistaken.set("SILENCED_SYSTEM_CHECKS = ['operations.W064']")
    notes = re.findall(r"(?m)^note .*\(operations\.(\w+)\)$", mistaken.manage("doctor"))
    assert sorted(notes) == ["E061", "W066"]
    assert "W06" not in mistaken.manage("doctor", "--json")


def test_a_module_that_cannot_be_imported_fails_no_check(project):
    project.write("shop/tasks.py", "import only_on_workers")
    assert project.warnings("--deploy") == []


def test_a_notice_says_that_the_selection_was_not_checked(project):
    project.replace("mysite/celery.py", DURABLE, "make_durable(app, exclude=['shop.tasks.*'])")
    project.write("shop/tasks.py", "import only_on_workers")
    ((code, text),) = project.warnings("--fail-level", "WARNING")
    assert code == "I032"
    assert "No module named 'only_on_workers'" in text


def test_only_check_imports_further_task_modules(project):
    project.host.append("mysite/celery.py", "app.autodiscover_tasks(related_name='jobs')")
    project.write("shop/jobs.py", f"{HEAD}print('imported')\n{MISTAKES}")
    assert re.search("(?s)imported.*E061", project.manage("check"))
    assert "imported" not in project.manage("makemigrations", "--dry-run")


@pytest.mark.release
def test_the_checks_leave_the_application_open_for_schedules(project):
    code = "from django.core import checks; from mysite import app; checks.run_checks()"
    assert project.host.shell(f"{code}; print(app.finalized)") == "False\n"


@pytest.mark.parametrize(
    ("source", "namespace", "name"),
    [
        ("django.conf:settings", "JOBS", "JOBS_TASK_SOFT_TIME_LIMIT"),
        ("django.conf:settings", None, "CELERYD_TASK_SOFT_TIME_LIMIT"),
        ({"BROKER_URL": "memory://"}, None, "CELERYD_TASK_SOFT_TIME_LIMIT"),
        ({"broker_url": "memory://"}, None, "task_soft_time_limit"),
        ({}, "jobs", "jobs_task_soft_time_limit"),
    ],
)
def test_the_hint_for_a_time_limit_names_a_setting_that_works(settings, source, namespace, name):
    def application(source):
        return Celery(set_as_current=False, fixups=[], config_source=source, namespace=namespace)

    assert mistakes._limit_setting(application(source)) == name
    if isinstance(source, dict):
        source = source | {name: 600}
    else:
        setattr(settings, name, 600)
    assert application(source).conf.task_soft_time_limit == 600
