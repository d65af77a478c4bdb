"""Stores a code for each sentence that says why a call, a bulk action or a schedule waits.

Releases up to 0.14 stored only the sentence, and left any earlier code as it was.
"""

from typing import Any

from django.db import migrations

from sekali.conf import conf
from sekali.migration import PostgresMigration

BULK_ACTIONS = r"""
UPDATE operations_replayrun SET pause_cause = COALESCE((
    SELECT jsonb_build_object(
        'sentence', pause_reason, 'code', code, 'subject', substring(pause_reason, pattern))
    FROM (VALUES
        ('person', '^By (.*)\.'),
        ('kind', '^The kind ([!-~]+) is paused\. Resume it first\.$'),
        ('dependency', '^The circuit breaker of (.+) is open\.$')
    ) AS sentences (code, pattern) WHERE pause_reason ~ pattern
), jsonb_build_object('sentence', pause_reason, 'code', '', 'subject', ''))
WHERE rtrim(state, '+') = 'paused' AND pause_cause ->> 'sentence' IS DISTINCT FROM pause_reason
"""
SCHEDULES = """
UPDATE operations_storedschedule
SET problem_start = CASE WHEN starts_with(problem, 'Postponed. ') THEN 'Postponed. ' ELSE problem END
WHERE problem <> '' AND (problem_start = '' OR NOT starts_with(problem, problem_start))
"""
DEFERRALS = """
UPDATE operations_operation SET deferred_for = jsonb_build_object(
    'code', %(code)s::text, 'subject', substring(deferred_why, %(sentence)s::text),
    'backend', %(backend)s::text, 'stamp', concat(deferrals, ':', epoch),
    'since', date_part('epoch', statement_timestamp()))
WHERE state = 'pending' AND deferred_why ~ %(sentence)s::text AND {is_latest}
  AND deferred_for ->> 'stamp' IS DISTINCT FROM concat(deferrals, ':', epoch)
"""
NOT_ON_WORKER = r"^A worker on its queue does not know its kind\.()$"
EARLIER_ATTEMPT = r"^An earlier attempt at this call still holds the lease on (.*)\.$"


def add_codes(apps: Any, schema_editor: Any) -> None:  # noqa: ARG001
    with schema_editor.connection.cursor() as cursor:
        cursor.execute(BULK_ACTIONS)
        cursor.execute(SCHEDULES)
        # The sentence stays in the row after a later attempt, which ``is_latest`` rules out.
        cursor.execute(
            DEFERRALS.format(is_latest="epoch IS NULL"),
            {"code": "not_on_worker", "sentence": NOT_ON_WORKER, "backend": ""},
        )
        cursor.execute(
            DEFERRALS.format(is_latest="deferred_since IS NOT NULL"),
            {"code": "earlier_attempt", "sentence": EARLIER_ATTEMPT, "backend": conf.LOCKS_BACKEND},
        )


class Migration(PostgresMigration):
    dependencies = [("operations", "0093_rows_for_pauses")]

    operations = [migrations.RunPython(add_codes, migrations.RunPython.noop)]
