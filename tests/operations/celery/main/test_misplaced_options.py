"""The warnings of a worker about options and leases that have no effect."""

import pytest
from celery import Celery, Task
from django.core.checks import ERROR, run_checks

from locks import leased
from operations.celery.main.misplaced_options import misplaced_options


def warnings_of(app):
    return [each.id for each in misplaced_options(app) if "shop.export" in each.msg]


def export(): ...


def declare(app, function=export, **keywords):
    return app.task(name="shop.export", shared=False, **keywords)(function)


def test_an_option_outside_sekali(durable_app):
    declare(durable_app, atomic=True)
    assert warnings_of(durable_app) == ["operations.E060"]


def test_a_lease_above_the_task(durable_app, monkeypatch):
    monkeypatch.setitem(globals(), "export", leased("export", ttl=30)(declare(durable_app)))
    assert warnings_of(durable_app) == ["operations.E061"]


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_task_that_middleware_skips(durable_app, settings, is_durable):
    declare(durable_app, sekali={} if is_durable else False)
    assert warnings_of(durable_app) == []
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    assert warnings_of(durable_app) == ([] if is_durable else ["operations.W062"])


def test_a_correct_task_with_keywords_of_celery_and_of_its_base_class(durable_app, monkeypatch):
    class ProjectTask(Task):
        unique = False

    monkeypatch.setitem(globals(), "export", leased("export", ttl=30)(export))
    declare(durable_app, export, base=ProjectTask, unique=True, expires=60, sekali={"atomic": True})
    assert warnings_of(durable_app) == []


@pytest.mark.parametrize("keywords", [{"atomic": True}, {"sekali": {"atomic": True}}])
def test_the_system_checks_report_an_option_outside_sekali(durable_app, keywords):
    declare(durable_app, **keywords)
    found = [(each.id, each.level) for each in run_checks() if "shop.export" in each.msg]
    assert found == ([("operations.E060", ERROR)] if "atomic" in keywords else [])


@pytest.mark.parametrize("option", ["unique", "resource", "rate_key"])
@pytest.mark.parametrize("template", ["order_id", "{order_id}", "orders", "self", "args"])
def test_a_parameters_name_without_braces(durable_app, option, template):
    def invoice(self, order_id): ...

    declare(durable_app, invoice, bind=True, sekali={"rate": "1/s", option: template})
    found = [(each.id, each.level) for each in run_checks() if "shop.export" in each.msg]
    assert found == [("operations.E020", ERROR)] * (template == "order_id")


@pytest.mark.parametrize("options", [{"atomic": True}, {"atomic": False, "rerun_lost": True}])
def test_an_option_on_a_second_application(durable_app, monkeypatch, options):
    with Celery("second", set_as_current=False, fixups=[]) as second:
        monkeypatch.setitem(globals(), "export", declare(second, sekali=options))
        found = [(each.id, each.level) for each in run_checks() if "shop.export" in each.msg]
    assert found == [("operations.E063", ERROR)] * options["atomic"]
