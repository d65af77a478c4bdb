"""Prepared statements, which a connection plans once, and which can share a round trip.

This module uses psycopg's low-level wrapper of libpq. Psycopg's cursors would send each statement
of a pipeline by itself and wait at each BEGIN, which takes as long as separate round trips.
"""

import re
import time
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from functools import cache
from itertools import count
from types import NoneType
from typing import Any, NamedTuple

import psycopg
from psycopg import abc, generators
from psycopg.adapt import PyFormat, Transformer
from psycopg.errors import error_from_result
from psycopg.pq import DiagnosticField, Escaping, ExecStatus, Format, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.sql import quote
from psycopg.types.string import StrDumper, StrDumperUnknown

Row = dict[str, Any]

#: Psycopg's own loaders. Django's leave JSON as text, and drop the time zone without ``USE_TZ``.
LOADERS: dict[int, Any] = {
    oid: psycopg.adapters.get_loader(oid, Format.TEXT)
    for oid in map(psycopg.adapters.types.get_oid, ("jsonb", "timestamptz"))
}
#: The most prepared statements that one connection keeps.
MOST = 200
#: A repeated statement is planned again after ``PLAN_AGE`` seconds, or after taking longer than
#: ``SLOW`` seconds. Its plan may have been made before its table grew.
PLAN_AGE, SLOW = 60.0, 0.02
#: For a statement with more characters than this, ``SLOW`` grows in proportion, since planning it
#: again costs more too.
_USUAL_LENGTH = 2_000

_numbers = count()


class Array(str):
    """A PostgreSQL array literal, such as ``{1,2}``. The statement must cast it to a type."""

    __slots__ = ()


class Statement(NamedTuple):
    sql: str
    parameters: Row


COMMIT = Statement("COMMIT", {})


class Result(NamedTuple):
    rows: list[Row]
    #: How many rows the statement has changed or returned.
    row_count: int


@dataclass(slots=True)
class _Plan:
    text: str
    types: tuple[int, ...]
    #: Converts result rows to Python values. The first result sets it up, and fills ``columns``.
    loader: abc.Transformer
    columns: list[str] | None = None
    #: The prepared statement's name, which is empty until the server has prepared it.
    name: bytes = b""

    def read(self, answer: PGresult) -> Result:
        if not answer.ntuples:
            return Result([], answer.command_tuples or 0)
        self.loader.set_pgresult(answer, set_loaders=self.columns is None)
        if self.columns is None:
            self.columns = [(answer.fname(n) or b"").decode() for n in range(answer.nfields)]
        rows = self.loader.load_rows(0, answer.ntuples, tuple)
        return Result([dict(zip(self.columns, row, strict=True)) for row in rows], len(rows))


_Command = tuple[_Plan, Sequence[Any]]


@dataclass(slots=True)
class _Repeated:
    """A statement's latest parameters, and a plan that is made for exactly those values."""

    parameters: Row
    plan: _Plan | None = None
    #: The monotonic time after which the statement is planned again.
    plan_again_at: float = 0


class Plans:
    """The prepared statements of one connection. The project's own queries are not affected."""

    def __init__(self, raw: psycopg.Connection[Any]) -> None:
        self._raw, self._cursor = raw, psycopg.ClientCursor(raw)
        self._plans: dict[tuple[str, tuple[int, ...]], _Plan] = {}
        self._repeated: dict[str, _Repeated] = {}
        adapters = self._cursor.adapters
        for oid, loader in LOADERS.items():
            adapters.register_loader(oid, loader)
        # Send strings as ``text``. An untyped parameter could not stand for both text and varchar
        # in one statement.
        adapters.register_dumper(str, StrDumper)
        adapters.register_dumper(Array, StrDumperUnknown)
        self._dumper = Transformer(self._cursor)

    def run(self, statements: Sequence[Statement]) -> tuple[list[Result], psycopg.Error | None]:
        """Run statements in one round trip. After an error, the remaining ones are skipped.

        :returns: the results of the statements that have succeeded, and the error or None
        :raises OperationalError: the connection is lost, so any of the statements may have run
        """
        raw = self._raw
        # Check which plans still exist if psycopg prepares the project's queries, because it then
        # drops all prepared statements after each rollback.
        if raw.prepare_threshold is not None or len(self._plans) > MOST:
            self._tidy()
        begin = self._begin(statements)
        results, error = self._send([self._command(*each) for each in (*begin, *statements)])
        return results[len(begin) :], error

    def run_unprepared(self, sql: str, texts: dict[str, str]) -> Result:
        """Send a BEGIN that is due and the statements as one query, and return the last result.

        :param texts: the parameters. Both they and ``sql`` must be ASCII
        """
        escape = Escaping(self._raw.pgconn).escape_literal
        literals = {name.encode(): escape(text.encode("ascii")) for name, text in texts.items()}
        begin = "".join(f"{each.sql};" for each in self._begin([]))
        query = (begin + sql).encode("ascii") % literals
        for answer in (answers := self._wait(self._query(query))):
            if answer.status == ExecStatus.FATAL_ERROR:
                raise self._error(answer)
        if (sql, ()) not in self._plans:
            self._plans[sql, ()] = _Plan(sql, (), Transformer(self._cursor))
        return self._plans[sql, ()].read(answers[-1])

    def _query(self, query: bytes) -> abc.PQGen[list[PGresult]]:
        self._raw.pgconn.send_query(query)
        answers: list[PGresult] = yield from generators.execute(self._raw.pgconn)
        return answers

    def run_if_repeated(self, sql: str, parameters: Row, settings: str) -> Result | None:
        """Run a statement as a prepared one if its parameters are the same as the last time.

        Otherwise run nothing and return None, so that the caller runs the statement as usual.

        The plan is the one that PostgreSQL would make for these values, and not a generic one.

        :param settings: a statement that runs first, in the same transaction; or an empty string
        """
        last = self._repeated.get(sql)
        if last is None and (";" in sql or len(self._repeated) >= MOST):
            return None
        if last is None or last.parameters != parameters:
            values = {name: copy(value) for name, value in parameters.items()}
            self._repeated[sql] = _Repeated(values)
            self._drop(last)
            return None
        is_planned = time.monotonic() < last.plan_again_at
        if last.plan is None or not is_planned:
            self._drop(last)
            text = psycopg.ClientCursor(self._raw).mogrify(sql, parameters)
            last.plan = _Plan(text, (), Transformer(self._cursor))
            last.plan_again_at = time.monotonic() + PLAN_AGE
        if settings and not last.plan.name:
            self._prepare(last.plan, settings)
        first, began = [self._command(settings, {})] if settings else [], time.monotonic()
        results, error = self._send([*first, (last.plan, [])])
        if error:
            raise error
        slow = SLOW * max(1, len(last.plan.text) / _USUAL_LENGTH)
        # Plan again after a slow run, unless that run included the planning, which may be slow.
        if is_planned and time.monotonic() - began > slow:
            last.plan_again_at = 0
        return results[-1]

    def _prepare(self, plan: _Plan, settings: str) -> None:
        """Prepare a statement with ``settings`` in force.

        Preparing locks the statement's tables, so a ``lock_timeout`` must already apply.
        """
        name = _new_name()
        for answer in self._wait(self._prepare_after(settings, name, plan.text)):
            if answer.status == ExecStatus.FATAL_ERROR:
                raise self._error(answer)
        plan.name = name

    def _prepare_after(self, settings: str, name: bytes, text: str) -> abc.PQGen[list[PGresult]]:
        pgconn = self._raw.pgconn
        pgconn.enter_pipeline_mode()
        pgconn.send_query_params(settings.encode(), None)
        pgconn.send_prepare(name, text.encode())
        return (yield from self._end_pipeline())

    def _drop(self, repeated: _Repeated | None) -> None:
        if repeated and repeated.plan and repeated.plan.name:
            self._cursor.execute(f"DEALLOCATE {repeated.plan.name.decode()}", prepare=False)

    def _wait(self, exchange: abc.PQGen[list[PGresult]]) -> list[PGresult]:
        raw = self._raw
        with raw.lock:
            try:
                return raw.wait(exchange)
            finally:
                # Close a connection that was interrupted while responses were still on their way.
                if not raw.closed and raw.pgconn.pipeline_status:
                    raw.pgconn.finish()

    def _send(self, commands: list[_Command]) -> tuple[list[Result], psycopg.Error | None]:
        results: list[Result] = []
        for answer in self._wait(self._exchange(commands)):
            if answer.status == ExecStatus.FATAL_ERROR:
                # An error after the last result comes from the last statement's implicit commit, so
                # that statement doesn't count as a success.
                return results[: len(commands) - 1], self._error(answer)
            results.append(commands[len(results)][0].read(answer))
        return results, None

    def forget(self) -> None:
        """Forget all plans, after a migration or a connection reset has made them invalid."""
        self._plans.clear()
        self._repeated.clear()

    def _begin(self, statements: Sequence[Statement]) -> list[Statement]:
        """Return the BEGIN that must precede these statements, or an empty list.

        Psycopg itself begins a transaction only when one of its own cursors runs a query.
        """
        raw = self._raw
        if raw.pgconn.transaction_status != TransactionStatus.IDLE:
            return []
        if raw.autocommit:
            return [Statement("BEGIN", {})] if COMMIT in statements else []
        level = f"ISOLATION LEVEL {raw.isolation_level.name}" if raw.isolation_level else ""
        access = "READ ONLY" if raw.read_only else ""
        return [Statement(f"BEGIN {level.replace('_', ' ')} {access}", {})]

    def _command(self, sql: str, parameters: Row) -> _Command:
        if not parameters and (bare := self._plans.get((sql, ()))):
            return bare, []
        text, values = _specialized(sql, parameters)
        dumped = self._dumper.dump_sequence(values, [PyFormat.TEXT] * len(values))
        key = text, self._dumper.types or ()
        if (plan := self._plans.get(key)) is None:
            plan = self._plans[key] = _Plan(*key, Transformer(self._cursor))
        return plan, dumped

    def _exchange(self, commands: list[_Command]) -> abc.PQGen[list[PGresult]]:
        pgconn = self._raw.pgconn
        for plan, _ in commands:
            if not plan.name:
                name = _new_name()
                pgconn.send_prepare(name, plan.text.encode(), plan.types)
                if (answer := (yield from generators.execute(pgconn))[0]).error_message:
                    return [answer]
                plan.name = name
        pgconn.enter_pipeline_mode()
        for plan, values in commands:
            pgconn.send_query_prepared(plan.name, values)
        return (yield from self._end_pipeline())

    def _end_pipeline(self) -> abc.PQGen[list[PGresult]]:
        pgconn = self._raw.pgconn
        pgconn.pipeline_sync()
        yield from generators.send(pgconn)
        answers: list[PGresult] = []
        try:
            while not self._raw.closed:
                more = yield from generators.fetch_many(pgconn)
                if more and more[0].status == ExecStatus.PIPELINE_SYNC:
                    pgconn.exit_pipeline_mode()
                    return answers
                answers += more
            raise psycopg.OperationalError("the connection is lost")
        except psycopg.OperationalError:
            if any(answer.status == ExecStatus.FATAL_ERROR for answer in answers):
                return answers  # the server's own error says why the connection ended
            raise

    def _error(self, answer: PGresult) -> psycopg.Error:
        error = error_from_result(answer, self._raw.info.encoding)
        # An error that libpq has made itself has no SQLSTATE.
        return error if error.sqlstate else psycopg.OperationalError(str(error))

    def _tidy(self) -> None:
        names = self._cursor.execute("SELECT name FROM pg_prepared_statements").fetchall()
        kept = {name.encode() for (name,) in names}
        self._plans = {key: plan for key, plan in self._plans.items() if plan.name in kept}
        if len(self._plans) > MOST:
            dropped = (f"DEALLOCATE {plan.name.decode()};" for plan in self._plans.values())
            self._cursor.execute("".join(dropped))
            self._plans.clear()


def _new_name() -> bytes:
    return b"sekali_%d" % next(_numbers)


def was_cancelled(answers: object) -> bool:
    """Return whether a result of ``Connection.wait()`` reports a cancelled statement.

    This module's statements get their errors back as results, and raise them only later.
    """
    return isinstance(answers, list) and any(
        # For a server-side cursor, the list holds rows, which have no ``error_field``.
        hasattr(each, "error_field") and each.error_field(DiagnosticField.SQLSTATE) == b"57014"
        for each in answers
    )


def _specialized(sql: str, parameters: Row) -> tuple[str, list[Any]]:
    """Write NULLs, booleans and empty strings into the SQL. Return it with the other values.

    PostgreSQL sets up every part of a plan at each execution. Given these constants, the planner
    leaves out the parts that they switch off, so an option costs nothing where it is not used.
    """
    values = parameters.values()
    types, truths = tuple(map(type, values)), tuple(map(bool, values))
    query, names = _numbered(sql, tuple(parameters), types, truths)
    return query, list(map(parameters.__getitem__, names))


@cache
def _numbered(
    sql: str, given: tuple[str, ...], types: tuple[type, ...], truths: tuple[bool, ...]
) -> tuple[str, list[str]]:
    """Replace each ``%(name)s`` by its constant, or else by ``$1``, ``$2`` and so on.

    A value's type and truth tell whether the value is a constant, and which one. Return the SQL,
    and the names of the numbered parameters in order.
    """
    written = {
        name: quote(truth if type_ is bool else None if type_ is NoneType else "")
        for name, type_, truth in zip(given, types, truths, strict=True)
        if type_ in (bool, NoneType) or (issubclass(type_, str) and not truth)
    }
    names = sorted(set(re.findall(r"%\((\w+)\)s", sql)) - written.keys())
    return sql % (written | {name: f"${n}" for n, name in enumerate(names, 1)}), names
