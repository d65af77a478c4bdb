"""Every command and query in the runbook works as it stands there."""

import re
import shlex
from io import StringIO
from pathlib import Path

import pytest
from django.core.management import call_command
from django.db import connection
from django.test import Client

from deploy.local import TREE
from locks import Lease
from operations.operators.bulk_actions import runs
from tests.docs.runbook import PAGES, blocks, lines
from tests.lab import promql
from tests.lab.accepting import operator
from tests.lab.processes import Stack
from tests.operations.operators.dead_letters.dead import dead_letter
from tests.operations.operators.dead_letters.runs import start

#: These report problems by their exit status.
REPORTS = ("doctor", "caches")


def test_every_link_leads_to_a_page_of_the_runbook() -> None:
    """The wheel has no other part of the manual."""
    targets = {link for page in PAGES.values() for link in re.findall(r"\]\(([^)#]+)", page)}
    assert len(targets) > 15
    assert targets - set(PAGES) == set()


def test_every_link_to_a_section_finds_it_in_the_admin(admin_client: Client) -> None:
    links = re.findall(r"\]\((\S+\.md)#(\S+?)\)", "".join(PAGES.values()))
    assert links
    for page, anchor in set(links):
        shown = admin_client.get(f"/admin/operations/overview/runbook/{page}")
        assert f'<a id="{anchor}"></a><h2>' in shown.text


def test_every_verify_has_a_control() -> None:
    """A test with the marker ``verifies`` shows that the check fails while the fault is present."""
    marker = re.compile(r'^@pytest\.mark\.verifies\("(.*?)"\)', re.MULTILINE)
    tests = (path.read_text() for path in TREE.glob("tests/**/test_*.py"))
    controlled = {page for text in tests for page in marker.findall(text)}
    assert controlled == {name for name, text in PAGES.items() if re.search("(?m)^#+ Verify", text)}


@pytest.mark.req("H4")
@pytest.mark.slow
def test_every_command_works(stack: Stack) -> None:
    """With a kind, an operation and so on in place of the words in capitals."""
    Lease("forgotten", ttl=60).acquire()
    letter, run = dead_letter(), start()
    runs.pause(run.pk, operator(), "for this test")
    given = {
        "SERVICE": "supplier",
        "TASK": "scripted.local",
        "CALL": str(letter.operation_id),
        "KEY": "forgotten",
        "ENTRY": "product",
        "RUN": str(run.pk),
        "NAME": "number",
        "NAME=VALUE": "number=7",
    }
    commands = lines("sh")
    assert len(commands) > 15
    for command in commands:
        if "LETTER" in command:  # one for which no decision is waiting
            given["LETTER"] = str(dead_letter().pk)
        program, *arguments = [given.get(word, word) for word in shlex.split(command)]
        assert program == "manage.py"
        if "bulk-cancel" in arguments:  # as the page says for an operation
            arguments.append("--operations")
        try:
            call_command(*arguments, stdout=StringIO(), stderr=StringIO())
        except SystemExit:
            assert arguments[0] in REPORTS, command


def test_every_query_works(database: str) -> None:
    """Sekali's tables may change, so the queries read only PostgreSQL's own views."""
    assert blocks("sql")
    for query in blocks("sql"):
        assert not re.search(r"(FROM|JOIN) (?!pg_)", query)
        with connection.cursor() as cursor:
            cursor.execute(query.replace("%", "%%"))
            assert cursor.description


@pytest.mark.slow
def test_every_expression_is_valid_and_its_metrics_exist(tmp_path: Path) -> None:
    """By the parser of Prometheus."""
    expressions = lines("promql")
    assert len(expressions) > 15
    promql.check(expressions, tmp_path)
