"""A system check for the versions of libraries whose private names Sekali uses.

``operations/celery/hooks.md`` lists those names. The wheel's requirements have no upper bounds, and
pip installs in spite of a conflict. Without this check, an unsuitable version would fail only in a
worker.
"""

from collections.abc import Iterator
from importlib import metadata
from typing import Any, NamedTuple

from django.core import checks
from packaging.version import InvalidVersion, Version

from operations.celery.celery_hooks import CELERY_WORKER, TESTED, refusal


class Library(NamedTuple):
    name: str
    #: The oldest version that works.
    oldest: str = "0"
    #: The first untested version, in which the private names may have changed.
    untested: str = ""
    #: A requirement such as ``kombu>=5.7``. If given, the entry applies only where that is met.
    beside: str = ""
    #: What to install instead, for a project that can't upgrade this library.
    instead: str = ""


#: Celery and its libraries change private names in minor versions too.
_UNTESTED_CELERY = f"{Version(TESTED[1]).major}.{Version(TESTED[1]).minor + 1}"

LIBRARIES = (
    Library("amqp", untested="6"),
    Library("asgiref", "3.9", "4"),
    Library("billiard", untested="4.4"),
    Library("celery", TESTED[0], _UNTESTED_CELERY),
    Library("Django", "5.2", "7"),
    Library("djangorestframework", "3.15", "4"),
    Library("flower", untested="3"),
    Library("httpcore", untested="2"),
    Library("httpx", untested="1"),
    Library("kombu", TESTED[0], _UNTESTED_CELERY),
    Library("psycopg", "3.3", "4"),
    Library("redis", "5.0", "9"),
    Library("redis", "6.1", beside="kombu>=5.7", instead="'celery<5.7' 'kombu<5.7'"),
    Library("sentry-sdk", untested="4"),
)


def check_versions(**_: Any) -> list[checks.CheckMessage]:
    messages = [message for library in LIBRARIES for message in _objections(library)]
    if why := refusal(CELERY_WORKER, imports=False):
        messages.append(checks.Error(why, id="operations.E031"))
    return messages


def _objections(library: Library) -> Iterator[checks.CheckMessage]:
    version = _installed(library.name)
    if version is None or (library.beside and not _is_met(library.beside)):
        return
    if version < Version(library.oldest):
        beside = f" beside {library.beside}" if library.beside else ""
        # Suggest the smallest upgrade, since the project's other libraries may not work with the
        # newest version.
        enough = f"{library.name}>={library.oldest},<{Version(library.oldest).major + 1}"
        keeping = library.instead and f"\n\tTo keep {version}, run: pip install {library.instead}"
        yield checks.Error(
            f"Sekali does not work with {library.name} {version}{beside}.",
            hint=f"Run: pip install '{enough}'{keeping}",
            id="operations.E030",
        )
    elif library.untested and version >= Version(library.untested):
        yield checks.Warning(
            f"Sekali uses private parts of {library.name}, and was not tested with {version}.",
            hint=f"Install '{library.name}<{library.untested}', or upgrade Sekali.",
            id="operations.W030",
        )


def _is_met(requirement: str) -> bool:
    name, oldest = requirement.split(">=")
    version = _installed(name)
    return version is not None and version >= Version(oldest)


def _installed(name: str) -> Version | None:
    """Return the installed version, or None. A pre-release such as 5.7rc1 counts as 5.7."""
    try:
        return Version(Version(metadata.version(name)).base_version)
    except metadata.PackageNotFoundError, InvalidVersion:
        return None
