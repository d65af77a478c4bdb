"""An error in Sentry, OpenTelemetry, metrics or logging fails no request and no attempt."""

import logging
from contextlib import contextmanager

import pytest
from billiard.exceptions import SoftTimeLimitExceeded

from operations import testing
from operations.models import Operation
from operations.observability import logs, open_telemetry, process_counts, sentry, traces
from sekali import reporting
from tests.lab.scripted.operations import local

pytestmark = pytest.mark.slow

SECRET = "what was to be reported"


class Broken(Exception):
    pass


def fail(*_, **__):
    raise Broken(SECRET)


@contextmanager
def fail_at_the_end(_span):
    yield
    fail()


FAULTS = {
    "sentry is unusable": (sentry, "is_active", fail),
    "sentry begins no span": (sentry, "record", fail),
    "sentry ends no span": (sentry, "record", fail_at_the_end),
    "opentelemetry begins no span": (open_telemetry, "record", fail),
    "opentelemetry ends no span": (open_telemetry, "record", fail_at_the_end),
    "opentelemetry has no context": (open_telemetry, "traceparent", fail),
    "no thread for metrics": (process_counts._unsent, "add_and_send", fail),
    "a log handler raises": (logging.getLogger("operations"), "handlers", [logging.Handler()]),
}


@pytest.fixture(params=FAULTS)
def fault(request, db, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "operations")
    monkeypatch.setattr(reporting, "_already_logged", set())
    for recorder in (sentry, open_telemetry):
        monkeypatch.setattr(recorder, "is_active", lambda: True)
    monkeypatch.setattr(*FAULTS[request.param])


def work(client):
    assert client.get("/api/v1/operations").status_code == 401
    id = local.enqueue().id
    testing.drain()
    assert Operation.objects.get(pk=id).state == "done"


@pytest.mark.quick
def test_the_work_is_done_and_the_fault_is_logged_once(fault, client, caplog, capsys):
    work(client)
    work(client)
    written = "\n".join(caplog.messages) or capsys.readouterr().err
    assert written.count("reporting_failed") == 1
    assert SECRET not in written


def test_without_the_guard_the_work_fails(fault, client, monkeypatch):
    monkeypatch.setattr(reporting.Guard, "__exit__", lambda *_: False)
    with pytest.raises((Broken, NotImplementedError)):
        work(client)


def test_the_error_of_the_work_is_not_replaced(fault):
    with pytest.raises(KeyError), traces.recorded(traces.Span("call", "payments")) as span:
        raise KeyError
    assert span.error == "KeyError"


def test_the_soft_time_limit_passes_the_guard():
    with pytest.raises(SoftTimeLimitExceeded), reporting.Guard("logging"):
        raise SoftTimeLimitExceeded


def test_a_record_factory_may_set_the_name_of_a_field(caplog, request):
    plain = logging.getLogRecordFactory()

    def with_route(*arguments, **options):
        record = plain(*arguments, **options)
        record.route = "of the project"
        return record

    logging.setLogRecordFactory(with_route)
    request.addfinalizer(lambda: logging.setLogRecordFactory(plain))
    logs.get_logger("shop.views").warning("served", extra={"route": "ours"})
    (record,) = caplog.records
    assert (record.route, record.pathname) == ("ours", __file__)
