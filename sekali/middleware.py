"""Instantiates the classes of ``SEKALI_MIDDLEWARE``."""

from functools import cache
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from sekali.conf import conf


def installed() -> dict[str, Any]:
    """Return the middleware instances by name, outermost first.

    :raises ImproperlyConfigured: a class cannot be imported, or two have the same name
    """
    return _instances(tuple(conf.SEKALI_MIDDLEWARE))


@cache
def _instances(paths: tuple[str, ...]) -> dict[str, Any]:
    instances = {}
    for path in paths:
        try:
            cls = import_string(path)
        except (ImportError, AttributeError) as error:
            raise ImproperlyConfigured(
                f"SEKALI_MIDDLEWARE: {path!r} is not the dotted path of a class: {error}"
            ) from error
        if not (isinstance(cls, type) and {"scope", "capture", "around"} & set(dir(cls))):
            raise ImproperlyConfigured(
                f"SEKALI_MIDDLEWARE: {path} is not a class with scope(), capture() or around()."
            )
        name = getattr(cls, "stored_as", cls.__name__)
        if name in instances:
            raise ImproperlyConfigured(
                f"SEKALI_MIDDLEWARE has two classes named {name}. Give one another stored_as."
            )
        instances[name] = cls()
    return instances
