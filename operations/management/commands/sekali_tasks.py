"""``manage.py sekali_tasks [waiting|cancel|find|adopt] [PATTERN] [--id TASK_ID] [--json]``."""

import argparse
import json
from fnmatch import fnmatchcase
from typing import Any

from django.core.management.base import CommandError
from django.db import transaction
from django.db.models import Q, QuerySet

from locks.management.base import ReportCommand
from locks.management.table import aligned
from operations.celery.caller import left_out
from operations.celery.calls.message import operation_id_of, request_id_of
from operations.celery.tasks import differences, discovery, selection
from operations.choices import State
from operations.controls import audit, workers
from operations.dead_letters import interventions
from operations.management import finding
from operations.management.author import add_author_arguments, author_of
from operations.models import Operation
from operations.observability.durations import local
from operations.states import deployments
from sekali.celery_kinds import CELERY_PREFIX

#: How many calls one transaction cancels.
BATCH = 1000


class Command(ReportCommand):
    help = (
        "List the project's Celery tasks, which of them are durable, and what differs for each. "
        "Or list, cancel, find or adopt their calls."
    )

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument(
            "action",
            nargs="?",
            choices=["waiting", "cancel", "find", "adopt"],
            help="List or cancel waiting calls, find calls by an argument, or take over those of "
            "another deployment.",
        )
        parser.add_argument(
            "pattern",
            nargs="?",
            help="For the task's name, such as 'billing.*'. With find: the value. With adopt: the "
            "deployment's name.",
        )
        parser.add_argument("--id", metavar="TASK_ID", help="Only the calls with this task id.")
        finding.add_arguments(parser)
        parser.set_defaults(limit=100)
        parser.add_argument("--json", action="store_true", help="Write JSON.")
        add_author_arguments(parser, reason_required=False)

    def handle(self, *_: Any, **options: Any) -> None:
        action = options["action"]
        if options["id"] and action not in ("waiting", "cancel"):
            raise CommandError("--id needs 'waiting' or 'cancel'.")
        if action and (why := left_out.why_no_database()):
            raise CommandError(f"No calls are stored, since {why}.")
        if action == "cancel":
            self._cancel(options)
        elif action == "waiting":
            self._list_calls(options)
        elif action == "find":
            finding.write(self, options["pattern"], options)
        elif action == "adopt":
            self._adopt(options)
        else:
            self._list_tasks(as_json=options["json"])

    def _list_tasks(self, *, as_json: bool) -> None:
        apps = list(selection.applications) or [None]
        found = {name: task for app in apps for name, task in discovery.all_tasks(app).items()}
        own = [task for _name, task in sorted(found.items()) if selection.is_of_project(task)]
        tasks = [_describe(task) for task in own]
        if as_json:
            self.stdout.write(json.dumps(tasks))
            return
        for task in tasks:
            where = "durable" if task["durable"] else "on Celery"
            self.stdout.write(f"{task['name']}: {where}, queue {task['queue']}")
            for line in task["differences"]:
                self.stdout.write(f"  - {line}")
        durable = sum(task["durable"] for task in tasks)
        self.stdout.write(f"{durable} of {len(tasks)} tasks are durable.")
        if own and (apps == [None] or any(task["worker"] == "sekali_worker" for task in tasks)):
            self.stdout.write("Tasks on sekali_worker lose these, which make_durable(app) keeps:")
            for line in differences.lost_on_sekali_worker(own[0].app):
                self.stdout.write(f"  - {line}")

    def _list_calls(self, options: dict[str, Any]) -> None:
        if options["limit"] < 1:
            raise CommandError("--limit must be at least 1.")
        waiting = _waiting(options["pattern"], options["id"])
        rows = waiting.order_by("not_before", "seq").values_list(
            "kind", "payload__celery__id", "not_before", "attempts", "pk"
        )
        names = "task", "id", "due", "attempts", "operation"
        calls = [
            (kind.removeprefix(CELERY_PREFIX), str(id or pk), due, attempts, str(pk))
            for kind, id, due, attempts, pk in rows[: options["limit"]]
        ]
        if options["json"]:
            shown = [dict(zip(names, call, strict=True)) for call in calls]
            self.stdout.write(json.dumps(shown, default=str))
            return
        cells = [
            (task, id, f"{local(due):%Y-%m-%d %H:%M:%S}", str(attempts), pk)
            for task, id, due, attempts, pk in calls
        ]
        for line in aligned([[name.upper() for name in names], *cells]) if calls else ():
            self.stdout.write(line)
        self.stdout.write(f"Waiting calls: {waiting.count()}.")

    def _cancel(self, options: dict[str, Any]) -> None:
        if not (options["pattern"] or options["id"]):
            raise CommandError("Name the calls by a pattern or by --id. '*' stands for all.")
        author = _author(options)
        ids = list(_waiting(options["pattern"], options["id"]).values_list("pk", flat=True))
        count = sum(
            interventions.apply("cancel", ids[start : start + BATCH], author, options["reason"])
            for start in range(0, len(ids), BATCH)
        )
        if not count:
            raise CommandError("No such call is waiting.")
        text = json.dumps({"cancelled": count}) if options["json"] else f"Cancelled calls: {count}."
        self.stdout.write(text)

    def _adopt(self, options: dict[str, Any]) -> None:
        author, name = _author(options), _deployment_to_adopt(options["pattern"])
        with transaction.atomic():
            count = deployments.adopt(name)
            audit.record(
                author,
                "deployment.adopt",
                f"deployment:{name}"[:200],
                reason=options["reason"],
                before={"deployment": name},
                after={"deployment": deployments.name(), "calls": count},
            )
        if options["json"]:
            self.stdout.write(json.dumps({"adopted": count, "deployment": name}))
        else:
            self.stdout.write(f"Adopted calls of {name!r}: {count}.")


def _describe(task: Any) -> dict[str, Any]:
    """A task that is selected is durable only if its calls have a place to be stored."""
    described = differences.describe(task)
    if described["durable"] and (why := left_out.why_no_database()):
        reason = f"its calls are not stored, since {why}."
        return described | {"durable": False, "worker": "celery worker", "differences": [reason]}
    return described


def _author(options: dict[str, Any]) -> audit.Author:
    if not options["reason"].strip():
        raise CommandError("Give a --reason for the audit log.")
    return author_of(options["by"])


def _deployment_to_adopt(given: str | None) -> str:
    """Without a name, the only other deployment that has calls and no running process."""
    if not (others := deployments.adoptable()):
        raise CommandError("No other deployment has calls that wait, run or are dead.")
    if given and given in others:
        return given
    alive = workers.running_deployments()
    abandoned = [name for name in others if name not in alive]
    if given is None and len(abandoned) == 1:
        return abandoned[0]
    choices = (repr(name) + " (it is running)" * (name in alive) for name in others)
    raise CommandError(f"Name the deployment to adopt. Choose from: {', '.join(choices)}.")


def _waiting(pattern: str | None, task_id: str | None) -> QuerySet[Operation]:
    rows = Operation.objects.filter(state=State.PENDING, kind__startswith=CELERY_PREFIX)
    if pattern:
        kinds = rows.values_list("kind", flat=True).distinct()
        # A ``DurableTask`` has a kind for each further queue.
        patterns = CELERY_PREFIX + pattern, f"{CELERY_PREFIX}{pattern}@*"
        named = [kind for kind in kinds if any(fnmatchcase(kind, each) for each in patterns)]
        rows = rows.filter(kind__in=named)
    if task_id:
        chosen = Q(request_id=request_id_of(task_id), payload__celery__id=task_id)
        rows = rows.filter(Q(pk=operation_id_of(task_id)) | chosen)
    return rows
