"""Runs commands and workers of the project in ``guest``, and gives them operations."""

from dataclasses import replace

from django.db import transaction

from deploy.local import TREE, platform_commands
from operations.models import Operation
from tests.lab.accepting import accept
from tests.lab.waiting import wait_until


def django(stack, *arguments, cwd=TREE, **env):
    """A management command of the project. The stack stops it."""
    env = {
        **stack.env,
        "DJANGO_SETTINGS_MODULE": "tests.operations.engine.pulling.guest.settings",
        "GUEST_REDIS_URL": stack.broker_url,
        "CELERY_BROKER_URL": stack.cache_url,
        "CELERY_RESULT_BACKEND": stack.cache_url,
        **env,
    }
    command = platform_commands.manage(env, *arguments)
    argv = [*command.argv[: -len(arguments) - 1], "-m", "django", *arguments]
    process = stack.process(replace(command, argv=argv, cwd=cwd, name=f"{len(stack.workers)}"))
    stack.workers.append(process)
    return process.start(wait=False)


def start(stack, *arguments, **options):
    worker = django(stack, "sekali_worker", "--concurrency", "1", *arguments, **options)
    wait_until(lambda: "ready." in worker.output() or not worker.is_running)
    assert worker.is_running, worker.output()
    return worker


def store(kind, **payload):
    """An unsent operation of a kind that only the project knows."""
    with transaction.atomic():  # or a dispatcher might send it as the kind that it has at first
        row = Operation.objects.filter(pk=accept(publish=False))
        row.update(kind=kind, payload=payload, validated=None)
    return row


def run(kind, **payload):
    row = store(kind, **payload)
    return wait_until(lambda: row.exclude(finished_at=None).first())
