"""Prepares a stack to run without some of its guards."""

from operations.formats.choices import ONE_RUNNING_PER_RESOURCE
from operations.models import ONE_OPERATION_PER_KEY
from tests.lab.services import DATABASE

#: What the database does to keep the guard, too.
_IN_DATABASE = {
    "key": f"ALTER TABLE operations_idempotencyrecord DROP CONSTRAINT {ONE_OPERATION_PER_KEY}",
    # Two ends of an attempt would give two lines of history with one epoch.
    "settle": "ALTER TABLE operations_attempt DROP CONSTRAINT operations_one_attempt_per_claim",
    "resource": f"DROP INDEX {ONE_RUNNING_PER_RESOURCE}",
}


def remove_guards(stack, *guards):
    """Take these guards out of the stack's database, and of the processes that it will start."""
    with stack.lab.postgres.connect(f"{DATABASE}_one") as session:
        for guard in _IN_DATABASE.keys() & guards:
            session.execute(_IN_DATABASE[guard])
    stack.env["EXTRA_APPS"] += ",tests.lab.without_guard"
    stack.env["WITHOUT_GUARD"] = ",".join(guards)
