"""Names on the command line. A typo is an error, and never a command that does nothing."""

from collections.abc import Iterable
from difflib import get_close_matches

from django.core.management.base import CommandError

from operations.store.controls import kind_names


def whole_name(name: str, *, is_bulk_action: bool = False) -> str:
    """Complete a short name such as ``ship`` to ``shop.tasks.ship``.

    :param is_bulk_action: reject a short name, and suggest the full one. A shell script that names
        a removed task must not cancel or repeat the calls of another task with a similar name
    :raises CommandError: the name is ambiguous, or is short although ``is_bulk_action`` is set
    """
    try:
        whole = kind_names.completed(name)
    except kind_names.Ambiguous as error:
        raise CommandError(str(error)) from error
    if is_bulk_action and whole != name:
        raise CommandError(f"This action needs the whole name. Did you mean {whole!r}?")
    return whole


def check_name(what: str, name: str, known: Iterable[str], listed_by: str) -> None:
    """Reject an unknown name, and suggest the closest known one.

    :param listed_by: the command that shows the known names
    :raises CommandError: the name is not in ``known``
    """
    names = sorted(set(known))
    if name in names:
        return
    nearest = get_close_matches(name.lower(), names, n=1)
    guess = f" Did you mean {nearest[0]!r}?" if nearest else ""
    raise CommandError(f"There is no {what} {name!r}.{guess} 'manage.py {listed_by}' shows all.")
