"""Helpers that delay an import until its first use.

Every process of a project loads Sekali's apps, but a web process that only calls Celery tasks needs
neither the workers' code nor a Redis client. A test checks which modules such a process imports.
"""

import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import Any


def exports(
    package: str, *homes: str, otherwise: Callable[[str], Any] | None = None
) -> Callable[[str], Any]:
    """Return a package's ``__getattr__``, which lazily imports submodules and ``__all__``.

    The package also gets a ``__dir__``, so that ``help()`` and a mock's ``autospec`` see the names.

    :param homes: the submodules that define the names in ``__all__``, in the order to search them
    :param otherwise: the ``__getattr__`` for all other names, such as deprecated ones
    """
    namespace = vars(sys.modules[package])
    namespace["__dir__"] = lambda: {*namespace, *namespace.get("__all__", ())}

    def find(name: str) -> Any:
        if name in namespace.get("__all__", ()):
            for home in homes:
                if name in (names := vars(import_module(f"{package}.{home}"))):
                    return namespace.setdefault(name, names[name])
        elif name.isidentifier() and not name.startswith("_") and find_spec(f"{package}.{name}"):
            return import_module(f"{package}.{name}")
        elif otherwise:
            return otherwise(name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find


@cache
def function(path: str) -> Callable[..., Any]:
    """Return a proxy for the function at ``module:name``, which imports it only when called."""
    return lambda *args, **kwargs: resolve_name(path)(*args, **kwargs)  # noqa: PLW0108


def is_instance(value: object, path: str) -> bool:
    """Return ``isinstance()`` for the class at ``module:name``, without importing its module."""
    return path.partition(":")[0] in sys.modules and isinstance(value, resolve_name(path))
