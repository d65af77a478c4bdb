"""Gives a task or operation the ``rate`` and ``per`` of a ``Dependency`` that it lists.

They become its own ``rate`` and ``rate_key``, so its calls wait as they do for any rate.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from operations.definitions import option_types
from operations.definitions.kind import Kind, names_in
from operations.definitions.rate import LONGEST_NAME, problem_with_rate


class Limits(NamedTuple):
    rate: str
    per: str


#: The options of each dependency that has at least one of them.
declared: dict[str, Limits] = {}


def declare(name: str, limits: Limits, kinds: Iterable[Kind]) -> None:
    """Remember a dependency's options for the tasks and operations that will list it.

    :param kinds: those that are declared already, and so would escape the limits
    :raises ValueError: the options cannot work
    """
    if problem := problem_with_rate(limits.rate):
        raise ValueError(problem)
    if limits.per and not _names_parameters(limits.per):
        raise ValueError(f"per takes a template such as '{{endpoint_id}}', not {limits.per!r}.")
    if len(name) > LONGEST_NAME:
        raise ValueError(f"with rate or per, the name may have {LONGEST_NAME} characters.")
    for kind in kinds:
        if name in kind.dependencies:
            raise ValueError(f"with rate or per, it must be imported before {kind.name}.")
    declared[name] = limits


def _names_parameters(template: str) -> bool:
    try:
        names = names_in(template)
    except ValueError:
        return False
    return bool(names) and all(name.isidentifier() for name in names)


def inherited(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the fields of a :class:`Kind` with these options that its dependency sets.

    :raises TypeError: the options contradict the dependency
    """
    if not (declared and options.get("dependencies")):
        return {}
    names = sorted(declared.keys() & option_types.read("dependencies", options["dependencies"]))
    if not names:
        return {}
    name, (rate, per) = names[0], declared[names[0]]
    if len(names) > 1:
        raise TypeError(f"only one dependency may have rate or per, but {' and '.join(names)} do.")
    if options.get("rate"):
        raise TypeError(f"its dependency {name} has rate or per, so set the rate only there.")
    if options.get("rate_key") and not per:
        raise TypeError(f"rate_key would multiply the rate of {name}, which has no per.")
    if options.get("batch") and per:
        raise TypeError(f"the items of a batch start together, so {name} cannot have per.")
    return {"rate": rate, "rate_key": options.get("rate_key") or per, "limited_by": name}


def missing_for_per(dependency: str, template: str, parameters: Iterable[str]) -> Iterator[str]:
    """Yield an error message for each name in an inherited template that is not a parameter."""
    if dependency and template == declared[dependency].per:
        for name in sorted(names_in(template) - {"owner", *parameters}):
            yield (
                f"per of {dependency} names {name!r}, which is not a parameter. If the parameter "
                "has another name, give that in rate_key."
            )
