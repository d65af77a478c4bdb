"""Records that commit with what they describe, so a crash of PostgreSQL loses both or neither."""

from dataclasses import dataclass, field

from operations.store.controls import kind_controls
from operations.store.database import execute, fetch_all
from tests.failure_lab.mixed import kinds
from tests.lab.accepting import operator

#: ``lab_moves`` has a row when a claim begins or ends, also for a deferral, which has no history.
#: An end gets its number before its commit, and so before any claim that depends on it. A claim
#: that is only restored to record its failure has an older ``started_at``, and is no start.
#:
#: ``lab_stored_ticks`` has a row when a schedule has fired, or has left a tick that was due.
_TABLES = """
CREATE TABLE lab_gate ();
CREATE TABLE lab_calls (number serial PRIMARY KEY, operation uuid, at timestamptz DEFAULT now());
CREATE INDEX ON lab_calls (operation);

CREATE TABLE lab_moves (number serial, id uuid, kind text, key text, started_at timestamptz);
CREATE FUNCTION lab_note_move() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO lab_moves (id, kind, key, started_at) VALUES (
        NEW.id, NEW.kind, NEW.payload->>'on',
        CASE WHEN NEW.state = 'running' THEN NEW.started_at END
    );
    RETURN NULL;
END $$;
CREATE TRIGGER lab_moves AFTER UPDATE OF state ON operations_operation FOR EACH ROW
WHEN (starts_with(NEW.kind, 'mixed.') AND NEW.state <> OLD.state AND (
    OLD.state = 'running' OR (NEW.state = 'running' AND NEW.started_at = statement_timestamp())
)) EXECUTE FUNCTION lab_note_move();

CREATE TABLE lab_stored_ticks (name text, at timestamptz, revision int);
CREATE FUNCTION lab_note_stored_tick() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO lab_stored_ticks VALUES (OLD.name, OLD.next_at, (OLD.payload->>'revision')::int);
    RETURN NULL;
END $$;
CREATE TRIGGER lab_stored_ticks AFTER UPDATE ON operations_storedschedule FOR EACH ROW
WHEN (OLD.kind = 'mixed.scheduled' AND (
    NEW.last_operation IS DISTINCT FROM OLD.last_operation
    OR (NEW.next_at <> OLD.next_at AND OLD.due_at <= now())
)) EXECUTE FUNCTION lab_note_stored_tick()
"""


def install():
    """Prepare this process and the database. Call it before any other process starts."""
    kinds.declare()
    execute(_TABLES, {})
    kind_controls.change(kinds.LIMITED, operator(), "The lab.", **kinds.LIMITS)


@dataclass
class Records:
    """The rows of the tables, oldest first."""

    moves: list[dict] = field(default_factory=list)
    calls: list[dict] = field(default_factory=list)
    ticks: list[dict] = field(default_factory=list)


def read():
    return Records(
        fetch_all("SELECT * FROM lab_moves ORDER BY number", {}),
        fetch_all("SELECT * FROM lab_calls ORDER BY number", {}),
        fetch_all("SELECT * FROM lab_stored_ticks ORDER BY at", {}),
    )
