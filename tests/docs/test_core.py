"""The code of the README, the tutorial, the guide and the recipes uses only the core."""

import ast
import re

import pytest

from tests.docs.pages import blocks, pages_in, read
from tests.host.installation import WHEEL

PAGES = ["../README", "tutorial", "install", "recipes", *pages_in("guides", "recipes")]
IMPORTS = {
    "locks.LeaseLost",
    "locks.cache.cached",
    "locks.leased",
    "operations.DependencyError",
    "operations.Refused",
    "operations.api.idempotent",
    "operations.celery.make_durable",
    "operations.testing.drain",
    "operations.testing.resend_requests",
    "operations.testing.stored_calls",
}
OPTIONS = {
    "atomic",
    "dead_letter_retention",
    "keep_arguments",
    "on_dead",
    "order",
    "rerun_lost",
    "resource",
}
KEYWORDS = {
    "apply_async": {"countdown", "eta", "queue", "task_id"},
    "cached": {"ttl"},
    "idempotent": {"atomic", "field", "required", "scope"},
    "leased": {"ttl", "if_held"},
    "make_durable": {"dead_letter_retention", "keep_arguments", "rerun_lost"},
}
#: SMTP has no idempotency key, so the mail recipes need a step and the state of a call.
FOR_MAIL = {
    "operations.Handle",
    "operations.OperationNotFound",
    "operations.current_claim",
    "steps",
}
#: ``sekali``, and Django's own.
COMMANDS = {
    "sekali",
    "check",
    "createsuperuser",
    "makemigrations",
    "migrate",
    "runserver",
    "startapp",
}


def beyond_the_core(language, code):
    if language != "python":
        return set(re.findall(r"manage\.py (\w+)", code)) - COMMANDS
    found = set()
    for node in ast.walk(ast.parse(code)):
        match node:
            case ast.Import(names):
                found |= {each.name for each in names if each.name.partition(".")[0] in WHEEL}
            case ast.ImportFrom(str(module), names) if module.partition(".")[0] in WHEEL:
                found |= {f"{module}.{each.name}" for each in names} - IMPORTS
            case ast.keyword("sekali", options):
                found |= {ast.literal_eval(key) for key in options.keys} - OPTIONS
            case ast.Call(ast.Name(name) | ast.Attribute(attr=name)) if name in KEYWORDS:
                found |= {each.arg for each in node.keywords} - KEYWORDS[name]
    return found


@pytest.mark.parametrize("page", PAGES)
def test_a_page_uses_only_the_core(page):
    examples = blocks(read(page))
    assert examples
    used = {name for kind, _, code in examples for name in beyond_the_core(kind, code)}
    assert used == (FOR_MAIL if page == "recipes/mail" else set())


@pytest.mark.parametrize(
    ("language", "code", "name"),
    [
        ("python", "import locks", "locks"),
        ("python", "from locks import Lease, leased", "locks.Lease"),
        ("python", "shared_task(sekali={'atomic': True, 'unique': 'all'})", "unique"),
        ("python", "ship.apply_async([7], key='ship-7')", "key"),
        ("python", "idempotent(atomic=True, header='X-Key')", "header"),
        ("sh", "python manage.py leases", "leases"),
    ],
)
def test_an_advanced_feature_is_noticed(language, code, name):
    assert beyond_the_core(language, code) == {name}
