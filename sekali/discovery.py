"""Imports the modules in which a project declares its operations and caches.

Other apps have modules of the same names, which may need a library that the project doesn't have.
Nothing imported them before Sekali was installed, so their errors must not stop the project.
"""

import logging
import re
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.utils.module_loading import module_has_submodule

from sekali.reporting import logging_kept

log = logging.getLogger(__name__)

#: The modules that could not be imported, each with its error.
skipped: dict[str, str] = {}
#: Declare further kinds, from modules that cannot be imported while Django starts.
postponed: list[Callable[[], None]] = []
#: They are being called in a web process, where nothing may run that prepares a worker.
is_for_request: ContextVar[bool] = ContextVar("is_for_request", default=False)

_IMPORTS_SEKALI = re.compile(rb"^\s*(from|import)\s+(operations|locks)\b", re.MULTILINE)


def discover(name: str, *, optional: bool = False) -> None:
    """Import the module ``name`` of each app. An error is raised if the module uses Sekali.

    :param optional: a project's own module of this name may also have another purpose
    """
    for app in apps.get_app_configs():
        if app.name in ("operations", "locks") or not module_has_submodule(app.module, name):
            continue
        module = f"{app.name}.{name}"
        try:
            import_module(module)
        except Exception as error:
            if not (optional or is_installed(app.path)) or _uses_sekali(module, error):
                raise
            skipped[module] = f"{type(error).__name__}: {error}"
            log.debug("module_skipped", extra={"skipped": module}, exc_info=True)


def finish() -> None:
    """For workers and dispatchers, which must know every kind before they start."""
    with logging_kept("operations", "locks", "sekali"):
        while postponed:
            postponed.pop()()


def finish_for_operators(*, is_command: bool = False) -> None:
    """For the admin, the API and commands, which are still of use if a module is broken."""
    if is_command:
        postponed.append(_import_urls)  # the last one runs first
    while postponed:
        token = is_for_request.set(not is_command)
        try:
            finish()
        except Exception:
            log.exception("tasks_not_imported")
        finally:
            is_for_request.reset(token)


def _import_urls() -> None:
    """Import the project's URLs, as Django's checks do in beat and in a worker.

    They may import a module that adds a schedule in ``on_after_finalize``. That signal is sent only
    once, so this must happen before the tasks are declared.
    """
    if isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        import_module(urls)


def is_installed(path: str) -> bool:
    """Whether the file or directory belongs to a library, and not to the project."""
    return not {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts)


def _uses_sekali(module: str, error: Exception) -> bool:
    for path in _sources(module, error):
        with suppress(OSError):
            if _IMPORTS_SEKALI.search(path.read_bytes()):
                return True
    return False


def _sources(module: str, error: Exception) -> Iterator[Path]:
    """The files of the module, and those that it was importing when it failed."""
    if spec := find_spec(module):
        yield Path(spec.origin or "")
        for folder in spec.submodule_search_locations or ():
            yield from Path(folder).rglob("*.py")
    for frame in traceback.extract_tb(error.__traceback__)[1:]:
        yield Path(frame.filename)
    if isinstance(error, SyntaxError) and error.filename:
        yield Path(error.filename)
