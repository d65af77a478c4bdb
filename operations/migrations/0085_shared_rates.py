"""Lets tasks share the rate of a dependency, and holds a value's calls. No row is rewritten."""

from importlib import import_module

from django.db import migrations, models

from sekali.migration import PostgresMigration

IN_INDEX_ORDER = import_module("operations.migrations.0047_number_starts").IN_INDEX_ORDER

# `states.rates` describes the result, `states.held_values` the holds and `states.rate_turns` the
# turns. Each query sees what was committed before `operations_starts()` took its lock.
ROOM = f"""
CREATE FUNCTION operations_room(
    of_kind text, of_key text, asker text, starts int, seconds float8, locking boolean,
    OUT room bigint, OUT lapses_at timestamptz, OUT is_held boolean, OUT next_trial timestamptz
) LANGUAGE plpgsql VOLATILE {IN_INDEX_ORDER} AS $$
DECLARE
    moment timestamptz := statement_timestamp();
    held_until timestamptz;
    own record;
    ahead record;
BEGIN
    SELECT starts - counted.started, counted.lapses_at, false INTO room, lapses_at, is_held
    FROM operations_starts(of_kind, of_key, seconds, locking) AS counted;
    IF asker IS NULL OR room IS NULL THEN
        RETURN;
    END IF;

    SELECT GREATEST(retry_at, trial_at, trial_until),
        CASE WHEN trial_at IS NOT NULL THEN GREATEST(trial_at, offered_until) END
    INTO held_until, next_trial FROM operations_heldvalue WHERE kind = of_kind AND key = of_key;
    IF held_until > moment THEN
        SELECT 0, held_until, true INTO room, lapses_at, is_held;
    ELSIF room > 0 AND seconds > 0 THEN
        SELECT id, due_by INTO own FROM operations_rateturn
        WHERE kind = of_kind AND key = of_key AND taker = asker;
        SELECT count(*) FILTER (WHERE due_by > moment) AS timely,
            min(due_by) FILTER (WHERE due_by > moment) AS due_by,
            bool_or(due_by <= moment) AS has_late
        INTO ahead FROM operations_rateturn
        WHERE kind = of_kind AND key = of_key AND (id >= own.id) IS NOT TRUE;
        room := room - ahead.timely;
        IF ahead.has_late AND starts >= 4 AND (own.due_by <= moment) IS NOT TRUE THEN
            room := room - 1;
        END IF;
        lapses_at := LEAST(lapses_at, ahead.due_by, moment + seconds * interval '1 second');
    END IF;
END $$
"""  # noqa: S608

# The trigger runs while the claim holds the key's lock, so only one call can be the trial.
TAKE_TURN = f"""
CREATE FUNCTION operations_take_turn() RETURNS trigger
LANGUAGE plpgsql {IN_INDEX_ORDER} AS $$
BEGIN
    UPDATE operations_heldvalue SET trial_until = clock_timestamp() + trial_timeout
    WHERE kind = NEW.kind AND key = NEW.key AND trial_at IS NOT NULL;
    DELETE FROM operations_rateturn WHERE kind = NEW.kind AND key = NEW.key AND taker = NEW.taker;
    RETURN NULL;
END $$;

CREATE TRIGGER operations_take_turn AFTER INSERT ON operations_ratestart
    FOR EACH ROW WHEN (NEW.taker IS NOT NULL) EXECUTE FUNCTION operations_take_turn()
"""  # noqa: S608


def key_fields() -> list[tuple[str, models.Field[object, object]]]:
    return [
        ("id", models.BigAutoField(primary_key=True, serialize=False)),
        ("kind", models.CharField(max_length=100)),
        ("key", models.CharField(max_length=255)),
        ("until", models.DateTimeField()),
    ]


class Migration(PostgresMigration):
    dependencies = [("operations", "0084_muted_kinds")]

    operations = [
        migrations.CreateModel(
            "HeldValue",
            [
                *key_fields(),
                ("held_at", models.DateTimeField()),
                ("retry_at", models.DateTimeField(null=True)),
                ("failures", models.IntegerField(db_default=0)),
                ("cooldown", models.FloatField(null=True)),
                ("trial_at", models.DateTimeField(null=True)),
                ("trial_timeout", models.DurationField(null=True)),
                ("trial_until", models.DateTimeField(null=True)),
                ("offers", models.IntegerField(db_default=0)),
                ("offered_until", models.DateTimeField(null=True)),
            ],
            options={
                "default_permissions": (),
                "indexes": [models.Index(fields=["until"], name="operations_values_until")],
                "constraints": [
                    models.UniqueConstraint(
                        fields=["kind", "key"], name="operations_one_held_value"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            "RateTurn",
            [
                *key_fields(),
                ("taker", models.CharField(max_length=100)),
                ("due_by", models.DateTimeField()),
            ],
            options={
                "default_permissions": (),
                "indexes": [models.Index(fields=["until"], name="operations_turns_until")],
                "constraints": [
                    models.UniqueConstraint(
                        fields=["kind", "key", "taker"], name="operations_one_turn"
                    )
                ],
            },
        ),
        migrations.AddField("ratestart", "taker", models.CharField(max_length=100, null=True)),
        migrations.RunSQL(
            [ROOM, TAKE_TURN], "DROP FUNCTION operations_room, operations_take_turn CASCADE"
        ),
    ]
