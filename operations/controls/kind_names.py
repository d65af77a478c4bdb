"""The names of kinds as people write them. They know a Celery task without ``celery:``."""

from fnmatch import fnmatchcase

from operations.controls import worker_tasks
from operations.controls.operation_conditions import selecting
from operations.kinds import registry
from operations.models import DeadLetter, KindControl, Operation
from sekali import celery_kinds


class Ambiguous(ValueError):
    """A short name fits several kinds. The message lists them."""


def label(kind: str) -> str:
    """The name for people. It keeps its prefix only if an operation has the same name."""
    short = celery_kinds.task_name(kind)
    return kind if registry.find(short) else short


def resolved(name: str) -> str:
    """The kind that a person means. Dead letters may have outlived the code of its task."""
    if not name or registry.find(name) or not name.isprintable():
        return name
    task = celery_kinds.of_task(name)
    is_known = registry.find(task) or worker_tasks.is_only_on_workers(task)
    return task if is_known or DeadLetter.objects.filter(kind=task).exists() else name


def completed(name: str) -> str:
    """Add the module's path to a name that a person has typed. Any other text stays as it is.

    :raises Ambiguous: several names end with it
    """
    found = ending_with(name)
    if len(found) > 1:
        raise Ambiguous(f"{name!r} fits several names. Choose from: {', '.join(found)}.")
    return found[0] if found else name


def ending_with(name: str) -> list[str]:
    """The labels of the project's kinds that end with a dot and this name.

    A whole name never stands for another kind, even if only its calls or its pause are left.
    """
    whole = [name, celery_kinds.of_task(name)]
    found = {
        label(kind.alias_of or kind.name)
        for kind in registry.kinds()
        if kind.name.endswith(f".{name}")
        and not ("@" in kind.name or kind.compensates or is_built_in(kind.name))
    }
    if not found or any(map(registry.find, whole)):
        return []
    is_stored = (
        KindControl.objects.filter(kind__in=whole, paused=True).exists()
        or DeadLetter.objects.filter(kind__in=whole).exists()
        or Operation.objects.filter(selecting("", whole, None, None, "")).exists()
    )
    return [] if is_stored else sorted(found)


def fits(kind: str, pattern: str) -> bool:
    """Whether a pattern such as ``celery:shop.mail.*`` names this kind.

    The kinds for the further queues of a ``DurableTask`` also fit by the task's name.
    """
    return fnmatchcase(kind, pattern) or (
        celery_kinds.is_task(kind) and fnmatchcase(kind, f"{pattern}@*")
    )


def is_built_in(kind: str) -> bool:
    """Every application has Celery's own tasks."""
    return kind.startswith(celery_kinds.of_task("celery."))


def choices(kinds: set[str], chosen: str) -> list[tuple[str, str]]:
    """For a ``<select>``, in the order of their labels."""
    names = {name for name in kinds if not is_built_in(name)} | {chosen}
    return [(name, label(name)) for name in sorted(names, key=label)]
