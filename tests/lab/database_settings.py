"""``DATABASE_URL`` for the tests' projects that must not import ``config``."""

import os

from psycopg.conninfo import conninfo_to_dict


def from_environment():
    options = conninfo_to_dict(os.environ["DATABASE_URL"])
    given = {name.upper(): options.pop(name, "") for name in ("user", "password", "host", "port")}
    engine = "django.db.backends.postgresql"
    return {"ENGINE": engine, "NAME": options.pop("dbname"), **given, "OPTIONS": options}
