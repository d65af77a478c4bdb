"""Encrypts the stored results of steps that may hold a credential.

The rule is the one for new results. Whatever it encrypts, a worker with the same ``SECRET_KEY``
can read.
"""

import json
from importlib import import_module
from typing import Any

from django.db import migrations

from operations.definitions import step_secrets
from sekali.migration import PostgresMigration

batching = import_module("operations.migrations.0095_one_kind_per_task")

#: The most results in memory at once.
LOADED = 100
CANDIDATES = f"""
SELECT id FROM operations_step
WHERE {batching.IN_BATCH} AND type IN ('step', 'call', 'signal') AND result ~ '[{{[]|://'
"""  # noqa: S608
READ = "SELECT id, result FROM operations_step WHERE id = ANY(%s)"
# Leave a result alone that has been erased in the meantime.
WRITE = "UPDATE operations_step SET result = %s WHERE id = %s AND result = %s"


def encrypt_results(apps: Any, schema_editor: Any) -> None:  # noqa: ARG001
    with schema_editor.connection.cursor() as cursor:
        for batch in batching.batches(cursor, "operations_step"):
            cursor.execute(CANDIDATES, batch)
            ids = [id for (id,) in cursor.fetchall()]
            for start in range(0, len(ids), LOADED):
                cursor.execute(READ, [ids[start : start + LOADED]])
                for id, text in cursor.fetchall():
                    is_plain = not step_secrets.is_encrypted(json.loads(text))
                    if is_plain and (protected := step_secrets.protect(text)) != text:
                        cursor.execute(WRITE, [protected, id, text])


class Migration(PostgresMigration):
    atomic = False
    dependencies = [("operations", "0101_tenant_of_token")]

    operations = [migrations.RunPython(encrypt_results, migrations.RunPython.noop)]
