"""Names on the command line. A typo is an error, and never a command that does nothing."""

from collections.abc import Iterable
from difflib import get_close_matches

from django.core.management.base import CommandError


def check_name(what: str, name: str, known: Iterable[str], listed_by: str) -> None:
    """
    :param listed_by: the command that shows the known names
    :raises CommandError: the name is not among them; the message suggests the nearest
    """
    names = sorted(set(known))
    if name in names:
        return
    # People also leave out the app, as in "purchase" for "purchases.purchase".
    nearest = get_close_matches(name.lower(), names, n=1)
    nearest = [each for each in names if each.endswith(f".{name}")] or nearest
    guess = f" Did you mean {nearest[0]!r}?" if nearest else ""
    raise CommandError(f"There is no {what} {name!r}.{guess} 'manage.py {listed_by}' shows all.")
