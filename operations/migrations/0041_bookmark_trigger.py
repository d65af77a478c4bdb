"""Adds the trigger that moves bookmarks, from which index scans start so as to skip dead rows.

``operations.states.bookmarks`` has the details. A claim holds a shared lock on its resource's
bookmark, from before it reads ``first_slot`` until it commits. ``first_slot`` changes only under
the exclusive lock, and only if no call of that resource is running. So all running calls of a
resource number their slots from the same ``first_slot``, and the unique index keeps them apart.
"""

# ruff: noqa: S608

from django.db import migrations

from sekali.migration import PostgresMigration

# Resources share 256 locks, so that no transaction can fill PostgreSQL's table of locks.
LOCK = "hashtext('sekali.bookmark'), hashtext({}) & 255"
# Only under READ COMMITTED does each statement of a function see what was committed before it.
READ_COMMITTED = "current_setting('transaction_isolation') = 'read committed'"
# Force index scans, because a function keeps its plans, even those made for an empty table.
IN_INDEX_ORDER = """
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
"""

# SQL for how many entries this connection has read from an index. Entries that no transaction can
# see any more don't count, so the number grows only by what vacuum could not remove either.
READ_FROM = "pg_stat_get_xact_tuples_returned(to_regclass('{}'))"
SLOTS_READ = READ_FROM.format("operations_one_running_per_resource")
MESSAGES_READ = READ_FROM.format("operations_in_broker")

# The bookmark must not pass a call that is not yet committed. A transaction that has taken a `seq`
# holds a lock on the sequence until it ends, and is noted in `writers`. While there are writers,
# `first_seq` advances at most to `next_seq`, which was stored when the previous writers were noted.
MOVE_RESOURCE = f"""
CREATE FUNCTION operations_move_resource_bookmark(name text, starting bigint) RETURNS void
LANGUAGE plpgsql {IN_INDEX_ORDER} AS $$
DECLARE
    mark operations_resourcebookmark;
    passed bigint := {SLOTS_READ};
    is_busy boolean;
    writing text[];
    oldest bigint;
BEGIN
    SELECT * INTO mark FROM operations_resourcebookmark WHERE resource = name;
    PERFORM FROM operations_operation
    WHERE resource = name AND resource <> '' AND state = 'running'
      AND slot >= COALESCE(mark.first_slot, 0) ORDER BY slot LIMIT 1;
    passed := {SLOTS_READ} - passed;
    IF (passed >= CASE WHEN mark.resource IS NULL THEN 50 ELSE 4 END) IS NOT TRUE THEN
        RETURN;
    END IF;
    IF NOT pg_try_advisory_xact_lock({LOCK.format("name")}) THEN
        RETURN;
    END IF;

    INSERT INTO operations_resourcebookmark
        (resource, first_slot, first_seq, next_seq, writers, moved_at)
    VALUES (name, 0, 0, 0, ARRAY[]::text[], statement_timestamp()) ON CONFLICT DO NOTHING;
    SELECT * INTO mark FROM operations_resourcebookmark WHERE resource = name FOR UPDATE;
    writing := ARRAY(
        SELECT virtualtransaction FROM pg_locks
        WHERE relation = pg_get_serial_sequence('operations_operation', 'seq')::regclass
          AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
          AND mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
    );
    SELECT LEAST(starting, (
        SELECT seq FROM operations_operation
        WHERE resource = name AND state = 'pending' AND seq >= mark.first_seq ORDER BY seq LIMIT 1
    ), (
        SELECT seq FROM operations_operation
        WHERE resource = name AND state = 'running' AND seq >= mark.first_seq ORDER BY seq LIMIT 1
    ), (
        SELECT seq FROM operations_operation
        WHERE resource = name AND resource <> '' AND state = 'dead' ORDER BY seq LIMIT 1
    )), (
        SELECT true FROM operations_operation
        WHERE resource = name AND resource <> '' AND state = 'running' AND slot >= mark.first_slot
        ORDER BY slot LIMIT 1
    ) INTO oldest, is_busy;

    IF NOT writing && mark.writers THEN
        mark.first_seq := LEAST(oldest, CASE WHEN cardinality(writing) > 0 THEN mark.next_seq END);
        mark.next_seq := starting;
        mark.writers := writing;
    END IF;
    IF is_busy IS NOT TRUE THEN
        mark.first_slot := mod(mark.first_slot + 1024, 1 << 30);
    END IF;
    UPDATE operations_resourcebookmark
    SET first_slot = mark.first_slot, first_seq = mark.first_seq, next_seq = mark.next_seq,
        writers = mark.writers, moved_at = statement_timestamp()
    WHERE resource = name;
END $$
"""

DROP_RESOURCE = f"""
CREATE FUNCTION operations_drop_bookmark(name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF {READ_COMMITTED} AND pg_try_advisory_xact_lock({LOCK.format("name")}) THEN
        DELETE FROM operations_resourcebookmark WHERE resource = name AND NOT EXISTS (
            SELECT FROM operations_operation WHERE resource = name AND state = 'running'
        );
    END IF;
END $$
"""

MOVE_KIND = f"""
CREATE FUNCTION operations_move_kind_bookmark(name text) RETURNS void
LANGUAGE plpgsql {IN_INDEX_ORDER} AS $$
DECLARE
    passed bigint := {MESSAGES_READ};
    oldest timestamptz;
BEGIN
    SELECT sent_at INTO oldest FROM operations_operation
    WHERE kind = name AND finished_at IS NULL AND state <> 'running' AND NOT asleep
      AND sent_at >= COALESCE((
          SELECT first_sent_at FROM operations_kindbookmark
          WHERE kind = name AND first_sent_at <= statement_timestamp()
      ), '-infinity')
    ORDER BY sent_at LIMIT 1;
    IF {MESSAGES_READ} - passed >= 50
        AND pg_try_advisory_xact_lock(hashtext('sekali.kind bookmark'), hashtext(name))
    THEN
        INSERT INTO operations_kindbookmark (kind, first_sent_at)
        VALUES (name, COALESCE(oldest, statement_timestamp()))
        ON CONFLICT (kind) DO UPDATE SET first_sent_at = excluded.first_sent_at;
    END IF;
END $$
"""

# Under a stricter isolation level than READ COMMITTED, the bookmark may have changed since the
# snapshot. The trigger's row lock or trial insert then fails, as the claim would if another call
# had taken the resource.
TRIGGER = f"""
CREATE FUNCTION operations_follow_bookmarks() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    base integer;
BEGIN
    IF hashint8(NEW.epoch) & 31 = 0 AND {READ_COMMITTED} THEN
        PERFORM operations_move_kind_bookmark(NEW.kind);
    END IF;
    IF NEW.resource = '' THEN
        RETURN NEW;
    END IF;
    IF hashint8(NEW.epoch) & 7 = 0 AND {READ_COMMITTED} THEN
        PERFORM operations_move_resource_bookmark(NEW.resource, NEW.seq);
    END IF;

    PERFORM pg_advisory_xact_lock_shared({LOCK.format("NEW.resource")});
    IF {READ_COMMITTED} THEN
        SELECT first_slot INTO base FROM operations_resourcebookmark WHERE resource = NEW.resource;
    ELSE
        SELECT first_slot INTO base FROM operations_resourcebookmark WHERE resource = NEW.resource
        FOR SHARE;
        IF NOT FOUND THEN
            INSERT INTO operations_resourcebookmark
                (resource, first_slot, first_seq, next_seq, writers, moved_at)
            VALUES (NEW.resource, 0, 0, 0, ARRAY[]::text[], statement_timestamp());
            DELETE FROM operations_resourcebookmark WHERE resource = NEW.resource;
        END IF;
    END IF;
    NEW.slot := COALESCE(base, 0) + mod(NEW.slot, 1024);
    RETURN NEW;
END $$;

CREATE TRIGGER operations_follow_bookmarks BEFORE UPDATE OF state ON operations_operation
    FOR EACH ROW WHEN (NEW.state = 'running' AND OLD.state <> 'running')
    EXECUTE FUNCTION operations_follow_bookmarks()
"""

# A rollback renumbers the running calls' slots from 0, where claims start without the trigger.
DROP = """
DROP FUNCTION operations_follow_bookmarks, operations_move_resource_bookmark,
    operations_move_kind_bookmark, operations_drop_bookmark CASCADE;
UPDATE operations_operation SET slot = mod(slot, 1024) WHERE state = 'running' AND slot >= 1024;
DELETE FROM operations_resourcebookmark
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0040_bookmark_indexes")]

    operations = [
        migrations.RunSQL([MOVE_RESOURCE, DROP_RESOURCE, MOVE_KIND, TRIGGER], [DROP]),
    ]
