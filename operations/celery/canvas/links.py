"""Sends a link that is a group, a chain or a chord, so that an outage leaves none of it stored.

The rest of a chord would get another group id when it is sent again, and its body would never run.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from operations.celery.caller import call_path, groups
from operations.celery.calls import publishing, report


@contextmanager
def all_or_none(backend: Any, on_drop: Callable[[int], object] | None = None) -> Iterator[None]:
    """Hold back the calls that the block makes, and drop them if a server can't be reached.

    Calls that are not durable, or that may join another call, are not held back.

    :param on_drop: gets the number of dropped calls
    """
    publishing.check_backend(backend)
    with call_path.as_group(None, is_lazy=False):
        try:
            yield
        except Exception as error:
            if (group := groups.current()) and report.is_unreachable(backend, error):
                with group.releasing() as (_, dropped):
                    if on_drop:
                        on_drop(len(dropped))
            raise
