"""A trigger that counts the dead letters of each group, whichever statement changes them."""

from django.db import migrations

from sekali.migration import PostgresMigration

# A trigger also counts the changes made by an older release that still runs during a deploy.
COUNT = """
CREATE FUNCTION operations_count_letters() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'INSERT' THEN
        INSERT INTO operations_lettergroupchange (signature, kind, at, arrived, open)
        SELECT signature, kind, max(created_at), count(*), count(*) FILTER (WHERE state = 'open')
        FROM added GROUP BY signature, kind, date_trunc('hour', created_at);
    ELSIF TG_OP = 'UPDATE' THEN
        INSERT INTO operations_lettergroupchange (signature, kind, arrived, open)
        SELECT signature, '', 0, sum(change) FROM (
            SELECT signature, 1 AS change FROM added WHERE state = 'open'
            UNION ALL SELECT signature, -1 FROM removed WHERE state = 'open'
        ) AS changes GROUP BY signature HAVING sum(change) <> 0;
    ELSE
        INSERT INTO operations_lettergroupchange (signature, kind, arrived, open)
        SELECT signature, '', 0, -count(*) FROM removed WHERE state = 'open' GROUP BY signature;
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER operations_count_added_letters AFTER INSERT ON operations_deadletter
    REFERENCING NEW TABLE AS added
    FOR EACH STATEMENT EXECUTE FUNCTION operations_count_letters();
CREATE TRIGGER operations_count_changed_letters AFTER UPDATE ON operations_deadletter
    REFERENCING NEW TABLE AS added OLD TABLE AS removed
    FOR EACH STATEMENT EXECUTE FUNCTION operations_count_letters();
CREATE TRIGGER operations_count_removed_letters AFTER DELETE ON operations_deadletter
    REFERENCING OLD TABLE AS removed
    FOR EACH STATEMENT EXECUTE FUNCTION operations_count_letters();

INSERT INTO operations_lettergroupchange (signature, kind, at, arrived, open)
SELECT signature, kind, max(created_at), count(*), count(*) FILTER (WHERE state = 'open')
FROM operations_deadletter GROUP BY signature, kind, date_trunc('hour', created_at);
"""
COUNT_NO_MORE = """
DROP TRIGGER operations_count_added_letters ON operations_deadletter;
DROP TRIGGER operations_count_changed_letters ON operations_deadletter;
DROP TRIGGER operations_count_removed_letters ON operations_deadletter;
DROP FUNCTION operations_count_letters();
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0007_dead_letter_runs")]

    operations = [migrations.RunSQL(COUNT, COUNT_NO_MORE)]
