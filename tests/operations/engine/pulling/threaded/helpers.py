from pathlib import Path

from deploy.local import platform_commands
from operations.models import Operation
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import store

APPS = "tests.operations.engine.pulling"
OVERDUE = {"EXTRA_APPS": f"tests.lab.scripted,{APPS}.threaded,{APPS}.overdue"}
_supervised = []


def start(stack, *arguments, processes=1, **env):
    env = {
        **stack.env,
        "EXTRA_APPS": f"tests.lab.scripted,{APPS}.threaded,{APPS}.ordinary",
        "SEKALI_PARK_DELAY": "0.3",
        **env,
    }
    command = platform_commands.manage(env, "sekali_worker", "-c", str(processes), *arguments)
    worker = stack.process(command, lambda it: "ready." in it.output())
    stack.workers.append(worker)
    _supervised[:] = [(stack, worker)] if "--threads" in arguments else []
    return worker.start()


def supervise():
    """Start the latest worker with threads again if it has failed, as a supervisor does."""
    for stack, worker in _supervised:
        if worker.returncode and not stack.is_closed:
            worker.discard()
            worker.start()


def jobs(kind, count=1, app="threaded", **payload):
    payload = {name: str(v) if isinstance(v, Path) else v for name, v in payload.items()}
    ids = [store(f"{app}.{kind}", **payload).get().id for _ in range(count)]
    return Operation.objects.filter(id__in=ids).order_by("seq")


def at_gate(gate, count):
    """Wait for that many handlers, and return their process ids."""

    def pids():
        return [text for file in gate.parent.glob(f"{gate.name}.*-*") if (text := file.read_text())]

    wait_until(lambda: len(pids()) >= count)
    return [int(pid) for pid in pids()]


def ended(rows):
    wait_until(lambda: supervise() or not rows.filter(finished_at=None).exists())
    return list(rows.all())


def labels(rows):
    effects = Effect.objects.filter(operation_id__in=rows.values("id"))
    return sorted(effects.values_list("label", flat=True))
