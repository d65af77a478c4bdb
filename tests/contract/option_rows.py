"""The rows of ``test_every_option``: values for each option of a task and of ``apply_async()``."""

import uuid
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from tests.lab.scripted.caches import COUNTER

HOUR, LEASED = timedelta(hours=1), "@leased"


class Option(NamedTuple):
    value: object
    changed: object
    #: The other options without which it cannot be declared.
    needs: dict = {}


def task_options(parameter):
    """Return the row of each option, for a task whose first parameter has this name."""
    field = f"{{{parameter}}}"
    template, resource, unique = (field, f"other:{field}"), {"resource": field}, {"unique": field}
    return {
        "atomic": Option(True, False),
        "steps": Option(True, False),
        "retry_failed_steps": Option(True, False, {"steps": True}),
        "rerun_lost": Option(False, True),
        "transactional": Option(False, True),
        "resource": Option(*template),
        "concurrency": Option(2, 3, resource),
        "order": Option("fifo", "any", resource),
        "on_dead": Option("block", "continue", resource | {"order": "fifo"}),
        "unique": Option(*template),
        "debounce": Option(60, 120, unique),
        "max_delay": Option(60, 120, unique | {"debounce": 60}),
        "expires": Option(86_400, 48 * HOUR),
        "rate": Option("1000/s", "2000/s"),
        "rate_key": Option(*template, {"rate": "1000/s"}),
        "dependencies": Option(["supplier"], ["carrier"]),
        "invalidates": Option(COUNTER.on(name=field), COUNTER.on(name="{note}")),
        "personal": Option([parameter], ["note"]),
        "keep_arguments": Option(True, HOUR),
        "retention": Option(100 * HOUR, 200 * HOUR),
        "key_retention": Option(HOUR, 2 * HOUR),
        "dead_letter_retention": Option(HOUR, 2 * HOUR),
        "critical": Option(True, False),
        "cancellable": Option(True, False),
        LEASED: Option(*template),
    }


def call_options(app, follower, owner, connection):
    """Return keywords for ``apply_async()``, by the option that they try."""
    values = {
        "countdown": 600,
        "eta": datetime.now(UTC) + HOUR,
        "expires": 86_400,
        "task_id": str(uuid.uuid4()),
        "queue": "urgent",
        "routing_key": "celery",
        "priority": 5,
        "serializer": "pickle",
        "compression": "zlib",
        "headers": {"tenant": "acme"},
        "shadow": "another name",
        "argsrepr": "(...)",
        "kwargsrepr": "{...}",
        "ignore_result": True,
        "time_limit": 600,
        "soft_time_limit": 600,
        "link": follower.si("next"),
        "link_error": follower.si("next"),
        "add_to_parent": False,
        "retry": False,
        "retry_policy": {"max_retries": 1},
        "connection": connection,
        "producer": app.amqp.Producer(connection),
        "publisher": app.amqp.Producer(connection),
        "key": "order-1",
        "scope": "acme",
        "owner": owner,
    }
    rows = {name: {name: value} for name, value in values.items()}
    return rows | {"exchange": {"exchange": "celery", "routing_key": "celery"}}
