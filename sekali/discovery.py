"""Imports the modules in which a project declares its operations and caches.

Unrelated apps may have modules of the same names, which may need a library that the project lacks.
Nothing imported those modules before Sekali was installed, so their errors must not stop the
project.
"""

import inspect
import logging
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.utils.module_loading import module_has_submodule

from sekali.reporting import logging_kept

log = logging.getLogger(__name__)  # noqa: TID251

#: The modules that could not be imported, each with its error.
skipped: dict[str, str] = {}
#: Functions that :func:`finish` calls to register further tasks, whose modules cannot be imported
#: while Django starts.
postponed: list[Callable[[], None]] = []
#: Whether the ``postponed`` functions are running for a web request, and so must not run code that
#: prepares a worker.
is_for_request: ContextVar[bool] = ContextVar("is_for_request", default=False)

_IMPORTS_SEKALI = re.compile(rb"^\s*(from|import)\s+(operations|locks)\b", re.MULTILINE)


def discover(name: str, *, optional: bool = False) -> None:
    """Import the module ``name`` of each app that has one.

    A third-party module that fails is skipped, unless it uses Sekali. Other errors are raised.

    :param optional: treat the project's own modules likewise, since they may have another purpose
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
    """Run the ``postponed`` functions. Workers and dispatchers need every task before starting."""
    with logging_kept("operations", "locks", "sekali"):
        while postponed:
            postponed.pop()()


def finish_for_operators(*, is_command: bool = False) -> None:
    """Run the ``postponed`` functions, and only log their errors.

    The admin, the API and commands are still useful if one of the project's modules is broken.
    """
    if is_command:
        # Import the URLconf first. It is appended because finish() works from the end of the list.
        postponed.append(import_urls)
    while postponed:
        try:
            with is_for_request.set(not is_command):
                finish()
        except Exception:
            log.exception("tasks_not_imported")


def import_urls() -> None:
    """Import the project's URLconf, as Django's checks do in beat and in a worker.

    The URLconf may import a module that adds a schedule in ``on_after_finalize``. Celery sends that
    signal only once, so this import must happen before the tasks are declared.
    """
    if isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        import_module(urls)


def is_installed(path: str) -> bool:
    """Whether the file or directory belongs to a library, and not to the project."""
    return not {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts)


def place_of(code: Any) -> str:
    """Return the file and line of a function or class, as far as they are known, for a message."""
    module = getattr(code, "__module__", "")
    place = getattr(sys.modules.get(module), "__file__", None) or module
    with suppress(OSError, TypeError):  # Python has no source for what a program has generated
        place = f"{inspect.getfile(inspect.unwrap(code))}:{inspect.getsourcelines(code)[1]}"
    return place.removeprefix(f"{Path.cwd()}/")


def _uses_sekali(module: str, error: Exception) -> bool:
    for path in _sources(module, error):
        with suppress(OSError):
            if _IMPORTS_SEKALI.search(path.read_bytes()):
                return True
    return False


def _sources(module: str, error: Exception) -> Iterator[Path]:
    """Yield the module's source files, and the files that it was importing when it failed."""
    if spec := find_spec(module):
        yield Path(spec.origin or "")
        for folder in spec.submodule_search_locations or ():
            yield from Path(folder).rglob("*.py")
    for frame in traceback.extract_tb(error.__traceback__)[1:]:
        yield Path(frame.filename)
    if isinstance(error, SyntaxError) and error.filename:
        yield Path(error.filename)
