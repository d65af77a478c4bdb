"""The migrated database that tests clone. A dump of it spares later runs the migrations."""

import fcntl
import hashlib
from pathlib import Path

from django.apps import apps
from django.core.management import call_command

from deploy.local import TREE
from tests.lab.services import TEMPLATE

_DUMPS = TREE / ".local" / "test-templates"


def migrate_template(postgres):
    """Fill the empty template database, which must be Django's current database."""
    if not postgres.is_ours:
        call_command("migrate", verbosity=0, interactive=False)
        return
    dump = _DUMPS / f"{_fingerprint(postgres)}.dump"
    _DUMPS.mkdir(exist_ok=True)
    with (_DUMPS / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # only one process of a parallel run migrates
        if not dump.exists():
            call_command("migrate", verbosity=0, interactive=False)
            draft = dump.with_suffix(".new")
            postgres.run("pg_dump", TEMPLATE, "--format=custom", "--compress=0", "--file", draft)
            draft.replace(dump)
            return
    postgres.run("pg_restore", TEMPLATE, "--single-transaction", dump)


def _fingerprint(postgres):
    """Changes with the migrations and with the code that they and ``post_migrate`` run."""
    with postgres.connect() as session:
        digest = hashlib.sha256(str(session.info.server_version).encode())
    for app in apps.get_app_configs():
        digest.update(app.name.encode())
        for pattern in ("*.py", "migrations/*.py", "models/*.py"):
            for file in sorted(Path(app.path).glob(pattern)):
                digest.update(file.name.encode() + file.read_bytes())
    return digest.hexdigest()[:16]
