"""The database in which this app keeps its rows and the sequence of fences."""

from sekali.conf import conf


def database_alias() -> str:
    """Alias of the database: ``settings.LOCKS_DATABASE``, or ``default``."""
    alias: str = conf.LOCKS_DATABASE
    return alias
