"""Stored requests, and the command that reads them."""

import json
import re
import uuid
from datetime import timedelta
from io import StringIO

from django.core.management import call_command
from django.db import connection
from django.utils import timezone

from operations.models import Requests
from tests.operations.operators.dead_letters.pages import read

REQUESTS = "/admin/operations/requests/"
CALLS = "/admin/operations/operation/"


def stored(key, *, minutes=0, **columns):
    """Store a request that began so many minutes ago. By default it has succeeded."""
    began = timezone.now() - timedelta(minutes=minutes)
    usual = {"method": "POST", "path": "/act", "status": 201, "fingerprint": ""}
    times = {"created_at": began, "expires_at": began + timedelta(days=3)}
    return Requests.objects.create(id=uuid.uuid4(), key=key, **usual | times | columns)


def failed(key, **columns):
    return stored(key, **{"status": 500, "non_atomic": True} | columns)


def many(count):
    """Store successes of another user, one a second up to now."""
    with connection.cursor() as cursor:
        cursor.execute(
            """
            INSERT INTO operations_storedresponse
                (id, key, owner, fingerprint, status, method, path, created_at, expires_at)
            SELECT md5(n::text)::uuid, 'many-' || n, '0', '', 201, 'POST', '/many',
                at, at + interval '3 days'
            FROM generate_series(1, %s) AS n, LATERAL (SELECT now() - n * interval '1 s' AS at) AS t
            """,
            [count],
        )


def run(*arguments):
    """Return what ``sekali requests`` writes to stdout and to stderr."""
    out, err = StringIO(), StringIO()
    call_command("sekali", "requests", *map(str, arguments), stdout=out, stderr=err)
    return out.getvalue(), err.getvalue()


def reports(*arguments):
    return json.loads(run(*arguments, "--json")[0])


def keys(*arguments):
    return [each["key"] for each in reports(*arguments)]


def page_of(row):
    return f"{REQUESTS}{row.public_id}/change/"


def listed(client, query=""):
    return re.findall(r'field-its_key">([^<]*)', read(client, f"{REQUESTS}?{query}"))
