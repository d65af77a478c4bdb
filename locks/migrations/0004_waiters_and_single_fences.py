from datetime import UTC, datetime

from django.db import migrations, models

from sekali.migration import PostgresMigration

# The table has no model, so that ``dumpdata`` and ``flush`` treat it as they treat its sequence.
FENCE_BLOCK = """
CREATE SEQUENCE locks_fences_taken AS bigint CACHE 1;
CREATE TABLE locks_fence_block (first bigint PRIMARY KEY, taken_before bigint NOT NULL);
"""

NEXT_FENCE = """
CREATE FUNCTION locks_next_fence() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    block locks_fence_block;
    used bigint;
BEGIN
    FOR try IN 1..2 LOOP
        -- A block is outdated once anybody, such as Redis, has reserved a later one.
        SELECT * INTO block FROM locks_fence_block
        WHERE first = pg_sequence_last_value('locks_fence');
        -- A sequence counts, since a counter in a row would make all grants commit in turn.
        used := nextval('locks_fences_taken') - block.taken_before;
        IF used BETWEEN 1 AND 999 THEN
            RETURN block.first + used;
        END IF;
        -- Look again with the lock, since another session may be replacing the block.
        PERFORM pg_advisory_xact_lock(hashtext('sekali.fences'), 0);
    END LOOP;
    DELETE FROM locks_fence_block;
    INSERT INTO locks_fence_block VALUES (nextval('locks_fence'), nextval('locks_fences_taken'))
    RETURNING * INTO block;
    RETURN block.first;
END $$
"""

ACQUIRE = """
CREATE FUNCTION locks_acquire(
    of_key text, asker text, ttl float8, fenced boolean, wait float8,
    its_host text, its_pid integer, its_process text, its_transaction text, its_session integer,
    OUT lease locks_lease, OUT is_granted boolean, OUT place bigint
) LANGUAGE plpgsql AS $$
BEGIN
    -- A key's row is locked before its fence is taken, so fences grow in the order of the grants.
    LOOP
        SELECT * INTO lease FROM locks_lease
        WHERE key = of_key AND (
            owner = asker OR expires_at <= clock_timestamp() AND asker = COALESCE((
                SELECT owner FROM locks_waiter WHERE key = of_key AND expires_at > now()
                ORDER BY id LIMIT 1
            ), asker)
        ) FOR UPDATE;
        is_granted := FOUND;
        EXIT WHEN is_granted;
        SELECT * INTO lease FROM locks_lease WHERE key = of_key;
        EXIT WHEN FOUND;
        INSERT INTO locks_lease (key, owner, fence, host, pid, process, acquired_at, expires_at)
        VALUES (of_key, '', 0, '', 0, '', 'epoch', now()) ON CONFLICT (key) DO NOTHING;
    END LOOP;

    IF is_granted THEN
        IF lease.owner <> asker OR lease.expires_at <= clock_timestamp() THEN
            lease.fence := 0;
            lease.previous_at := lease.acquired_at;
            lease.acquired_at := clock_timestamp();
        END IF;
        IF fenced AND lease.fence = 0 THEN
            lease.fence := locks_next_fence();
        END IF;
        UPDATE locks_lease SET owner = asker, fence = lease.fence, host = its_host, pid = its_pid,
            process = its_process, transaction = its_transaction, session = its_session,
            previous_at = lease.previous_at, acquired_at = lease.acquired_at,
            expires_at = clock_timestamp() + make_interval(secs => ttl)
        WHERE key = of_key;
    END IF;
    -- Only a grant must survive a crash.
    PERFORM set_config('synchronous_commit', CASE WHEN is_granted THEN 'on' ELSE 'off' END, true);

    IF is_granted OR wait = 0 THEN
        DELETE FROM locks_waiter WHERE key = of_key AND owner = asker;
        place := 0;
    ELSE
        INSERT INTO locks_waiter (key, owner, transaction, session, gives_up_at, expires_at)
        VALUES (of_key, asker, its_transaction, its_session,
            now() + make_interval(secs => wait), now() + interval '1.5 seconds')
        ON CONFLICT (key, owner) DO UPDATE
        SET transaction = its_transaction, session = its_session, expires_at = excluded.expires_at
        RETURNING id INTO place;
        place := (
            SELECT count(*) FROM locks_waiter
            WHERE key = of_key AND expires_at > now() AND id <= place
        );
    END IF;
END $$
"""


class Migration(PostgresMigration):
    dependencies = [("locks", "0003_names")]

    operations = [
        migrations.AddField(
            model_name="leaserow",
            name="previous_at",
            field=models.DateTimeField(db_default=datetime(1970, 1, 1, tzinfo=UTC)),
        ),
        migrations.AddField(
            model_name="leaserow",
            name="transaction",
            field=models.TextField(blank=True, db_default=""),
        ),
        migrations.AddField(
            model_name="leaserow", name="session", field=models.IntegerField(db_default=0)
        ),
        migrations.CreateModel(
            name="LeaseWaiter",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("key", models.TextField()),
                ("owner", models.TextField()),
                ("transaction", models.TextField(blank=True)),
                ("session", models.IntegerField()),
                ("gives_up_at", models.DateTimeField()),
                ("expires_at", models.DateTimeField()),
            ],
            options={
                "db_table": "locks_waiter",
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(fields=("key", "owner"), name="locks_waiter_once")
                ],
            },
        ),
        migrations.RunSQL(
            FENCE_BLOCK, "DROP TABLE locks_fence_block; DROP SEQUENCE locks_fences_taken"
        ),
        migrations.RunSQL(NEXT_FENCE, "DROP FUNCTION locks_next_fence"),
        migrations.RunSQL(ACQUIRE, "DROP FUNCTION locks_acquire"),
    ]
