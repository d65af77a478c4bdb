"""The names of kinds as people write them. They know a Celery task without ``celery:``."""

from operations.kinds import registry
from operations.models import DeadLetter
from sekali.celery_kinds import CELERY_PREFIX


def label(kind: str) -> str:
    """The name for people. It keeps its prefix only if an operation has the same name."""
    short = kind.removeprefix(CELERY_PREFIX)
    return kind if registry.find(short) else short


def resolved(name: str) -> str:
    """The kind that a person means. Dead letters may have outlived the code of its task."""
    if not name or registry.find(name) or not name.isprintable():
        return name
    task = CELERY_PREFIX + name
    return task if registry.find(task) or DeadLetter.objects.filter(kind=task).exists() else name


def is_task(kind: str) -> bool:
    return kind.startswith(CELERY_PREFIX)


def is_built_in(kind: str) -> bool:
    """Every application has Celery's own tasks."""
    return kind.startswith(f"{CELERY_PREFIX}celery.")


def choices(kinds: set[str], chosen: str) -> list[tuple[str, str]]:
    """For a ``<select>``, in the order of their labels."""
    names = {name for name in kinds if not is_built_in(name)} | {chosen}
    return [(name, label(name)) for name in sorted(names, key=label)]
