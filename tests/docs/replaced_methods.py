"""Finds the methods of other libraries that Sekali has replaced in this process.

A project under test imports a copy of this file. The search looks at the objects in memory, so it
also finds a patch that no list names.
"""

import gc
from functools import partial, partialmethod
from types import FunctionType, MethodType, ModuleType

SEKALI = ("sekali", "operations", "locks")
#: Django stores a project's functions in these attributes, which are therefore no patches.
CALLBACKS = {
    "django.core.handlers.base.BaseHandler._middleware_chain",
    "django.utils.functional.cached_property.func",
}


def replaced(project):
    """Sorted names, as ``module.Class.method``. ``project`` lists the project's own packages.

    A method that is replaced on many objects counts once. An override in a subclass doesn't count.
    """
    gc.unfreeze()  # or a worker's child would not list what it has inherited
    gc.collect()
    own, found = (*SEKALI, *project), set()
    for each in gc.get_objects():
        if issubclass(type(each), ModuleType):
            if _package(each) not in own:
                found |= {f"{each.__name__}.{name}" for name in _ours_in(each)}
        elif issubclass(type(each), type):
            if not any(_package(base) in own for base in each.__mro__):
                found |= {_name(each, name) for name in _ours_in(each)}
        else:
            for name in _ours_in(each):
                # Unless a library's class declares the name, the object only holds a callback.
                bases = (base for base in type(each).__mro__[:-1] if _package(base) not in own)
                found |= set([_name(base, name) for base in bases if name in vars(base)][:1])
    return sorted(found - CALLBACKS)


def _package(thing):
    name = vars(thing).get("__name__" if isinstance(thing, ModuleType) else "__module__")
    return str(name).partition(".")[0]


def _name(cls, name):
    return f"{cls.__module__}.{cls.__qualname__}.{name}"


def _ours_in(thing):
    try:
        attributes = object.__getattribute__(thing, "__dict__")  # doesn't wake a lazy object
    except AttributeError:
        return []
    return [name for name, value in list(attributes.items()) if _is_ours(value)]


def _is_ours(value):
    kind = type(value)
    if kind in (MethodType, classmethod, staticmethod):
        return _is_ours(value.__func__)
    if kind in (partial, partialmethod):
        return _is_ours(value.func)
    if kind is property:
        return _is_ours(value.fget)
    if kind is FunctionType:  # wraps() copies __module__, but not the globals
        package = value.__globals__.get("__name__", "").partition(".")[0]
        return package in SEKALI or _is_ours(vars(value).get("__wrapped__"))
    return callable(value) and _package(kind) in SEKALI
