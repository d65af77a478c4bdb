"""Keeps an error in logging, tracing or metrics from failing the work that is reported on."""

import logging
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Any

from billiard.exceptions import SoftTimeLimitExceeded
from django.conf import settings

_FIELDS = "sekali_fields"
#: Functions that are called with every record of a :class:`GuardedLogger` and its ``extra``.
completers: list[Callable[[logging.LogRecord, dict[str, Any]], None]] = []
_already_logged: set[tuple[str, type[BaseException]]] = set()


class Guard:
    """A context manager that swallows errors, and logs each type once per part and process."""

    def __init__(self, part: str) -> None:
        self._part = part

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, error: BaseException | None, trace: TracebackType | None) -> bool:
        # Don't swallow a soft time limit. It is meant for the handler, wherever its signal arrives.
        if not isinstance(error, Exception) or isinstance(error, SoftTimeLimitExceeded):
            return False
        if (self._part, type(error)) not in _already_logged:
            _already_logged.add((self._part, type(error)))
            # Leave out the error's message, which may quote the data that was being reported.
            place = "".join(traceback.format_tb(trace))
            text = f"reporting_failed: {type(error).__qualname__} in {self._part}\n{place}".rstrip()
            try:
                logging.getLogger("operations").warning(text)  # noqa: TID251
            except Exception:  # noqa: BLE001
                with suppress(Exception):
                    record = logging.makeLogRecord({"msg": text})
                    logging.StreamHandler().emit(record)
        return True


_logging = Guard("logging")


class GuardedLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger that swallows errors from the project's handlers, filters and record factory."""

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))  # noqa: TID251
        self.logger.addFilter(_add_fields)

    def log(self, level: int, msg: object, *args: object, **options: Any) -> None:
        if self.logger.isEnabledFor(level):
            # Nest the fields under one key, which ``_add_fields()`` unpacks. Passed directly, a
            # field would raise KeyError if a record factory has set an attribute of the same name.
            options["extra"] = {_FIELDS: options.get("extra") or {}}
            options["stacklevel"] = options.get("stacklevel", 1) + 1
            with _logging:
                self.logger.log(level, msg, *args, **options)


@contextmanager
def logging_kept(*packages: str) -> Iterator[None]:
    """Keep ``django.setup()`` from applying ``LOGGING`` again during the block.

    The Django fixup of each Celery application sets Django up again. Applied twice, ``LOGGING`` may
    disable every logger that the project has created since, and replaces queue listeners by new
    ones that nobody starts.

    :param packages: re-enable the loggers of these packages. ``disable_existing_loggers`` has
        disabled them if the project imported the packages before Django was set up
    """
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if isinstance(logger, logging.Logger) and name.partition(".")[0] in packages:
            logger.disabled = False
    configure, settings.LOGGING_CONFIG = settings.LOGGING_CONFIG, ""
    try:
        yield
    finally:
        settings.LOGGING_CONFIG = configure


def _add_fields(record: logging.LogRecord) -> bool:
    if (fields := vars(record).pop(_FIELDS, None)) is not None:
        vars(record).update(fields)
        for complete in completers:
            complete(record, fields)
    return True
