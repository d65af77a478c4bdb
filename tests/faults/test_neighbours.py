"""Mocks, other libraries and other plugins don't mislead the audit."""

import re

import pytest

from tests.faults.audit import run_pytest

pytestmark = pytest.mark.slow

SETTINGS = """
from mysite.settings import *

INSTALLED_APPS += ["django_celery_results"]
"""


@pytest.fixture(scope="module")
def audit(project):
    (project.path / "with_results.py").write_text(SETTINGS)
    options = "--sekali-faults", "--ds=with_results", "-p", "chatty_plugin"
    audit = run_pytest(project, *options, "check_neighbours.py")
    assert re.search(r"= 12 passed\b", audit.output), audit.output
    return audit


def test_only_the_mistakes_are_named(audit):
    assert sorted(audit.ids) == [
        "check_neighbours.no_hook:lost:POST",
        "check_neighbours.no_key:repeated:POST",
        "check_neighbours.pay_out:lost:shop.Item",
        "check_neighbours.submit_order:lost:shop.tasks.award_points",
        "check_neighbours.top_up:rows:shop.Order",
        "shop.tasks.pay:lost:shop.tasks.award_points",
    ], audit.output
    assert "Inconclusive" not in audit.output, audit.output


def test_atomic_is_advised_only_for_a_task_that_calls_no_mock(audit):
    advised = re.findall(r'Fix: Give the task the option "atomic".*? Id: (\S+)', audit.text)
    assert advised == ["shop.tasks.pay:lost:shop.tasks.award_points"]


def test_each_ninja_view_has_its_own_name(audit):
    assert "and 2 views" in audit.text
    assert "\n/api/orders (check_neighbours.py:" in audit.output


def test_a_plugins_own_connection_keeps_no_test_from_the_audit(audit):
    assert "extra runs of 12 tests." in audit.text
