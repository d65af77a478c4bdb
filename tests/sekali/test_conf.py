"""Where a setting gets its value."""

from datetime import timedelta
from pathlib import Path

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from sekali import env
from sekali.conf import conf
from tests.sekali.configuring import environ, project

__all__ = ["environ"]


def servers(found):
    return {found.BROKER_URL, found.LOCKS_URL, found.CACHE_URL}


def test_one_url_is_enough(environ):
    environ["CELERY_BROKER_URL"] = "redis://celery"
    assert servers(project()) == {"redis://celery"}
    environ["REDIS_URL"] = "redis://a"
    assert servers(project()) == {"redis://a"}
    environ["SEKALI_REDIS_URL"] = "redis://b"
    assert servers(project()) == {"redis://b"}
    assert servers(project(SEKALI_REDIS_URL="redis://c")) == {"redis://c"}
    assert servers(project(SEKALI_BROKER_URL="amqp://d")) == {"redis://b", "amqp://d"}


def test_names_without_the_prefix_belong_to_the_project(environ):
    environ.update(BROKER_URL="amqp://theirs", CACHE_URL="locmemcache://")
    assert servers(project()) == {"redis://localhost:6379/0", ""}
    assert project(CACHE_TIMEOUT=3600).CACHE_TIMEOUT == 0.25
    assert servers(project(LOCKS_URL="redis://a")) == {"redis://localhost:6379/0", ""}


def test_every_setting_follows_override_settings():
    for setting in conf.declared():
        before = getattr(conf, setting.attribute)
        more = {str: "x", list: ["x"]}.get(type(before)) or before or 1
        other = True if before is None else before + more
        with override_settings(**{setting.name: other}):
            assert getattr(conf, setting.attribute) == other != before
        assert getattr(conf, setting.attribute) == before


def test_a_duration_is_seconds_or_a_timedelta(environ):
    assert project(SEKALI_TIME_LIMIT=timedelta(minutes=2)).SEKALI_TIME_LIMIT == 120
    with pytest.raises(ImproperlyConfigured, match="SEKALI_TIME_LIMIT must be seconds"):
        project(SEKALI_TIME_LIMIT="2m").variables()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_file_is_read_as_editors_save_it(environ, tmp_path, encoding):
    file = tmp_path / "url"
    environ["SEKALI_REDIS_URL_FILE"] = str(file)
    file.write_text("redis://a \t\r\n\r\n", encoding=encoding)
    assert project().SEKALI_REDIS_URL == "redis://a"
    file.write_text(" \n", encoding=encoding)
    with pytest.raises(ImproperlyConfigured, match="is empty"):
        project().variables()
    file.write_text("redis://a", encoding="utf-16")
    with pytest.raises(ImproperlyConfigured, match="it is not UTF-8"):
        project().variables()


def test_every_setting_accepts_the_text_form_of_its_variable(environ):
    texts = {env.flag: "false", env.seconds_list: "1,2", env.url: "redis://a"}
    for setting in conf.declared():
        environ[setting.name] = text = texts.get(setting.reader, "99999999")
        expected = getattr(project(), setting.attribute)
        environ.clear()
        found = getattr(project(**{setting.name: text}), setting.attribute)
        assert (found, type(found)) == (expected, type(expected)), setting.name
    assert project(SEKALI_RETRY_BACKOFF="1,2").SEKALI_RETRY_BACKOFF == (1, 2)


def test_every_setting_reads_a_list_a_tuple_and_its_variable_alike(environ):
    def read(setting, **settings):
        try:
            return repr(getattr(project(**settings), setting.attribute))
        except ImproperlyConfigured:
            return "refused"

    for setting in conf.declared():
        items = [1, 2.5] if setting.reader is env.seconds_list else ["a@b.de", "c@d.de"]
        expected = "refused"
        if isinstance(setting.default, list | tuple):
            environ[setting.name] = ",".join(map(str, items))
            assert (expected := read(setting)) != "refused"
            environ.clear()
        for form in (list, tuple):
            assert read(setting, **{setting.name: form(items)}) == expected, setting.name


def test_a_delay_in_a_list_is_a_number_its_text_or_a_timedelta(environ):
    found = project(SEKALI_RETRY_BACKOFF=[0, "15", timedelta(minutes=2)])
    assert found.SEKALI_RETRY_BACKOFF == (0, 15, 120)
    with pytest.raises(ImproperlyConfigured, match="SEKALI_RETRY_BACKOFF must be seconds"):
        project(SEKALI_RETRY_BACKOFF=[5, "2m"]).variables()


@pytest.mark.parametrize(
    ("name", "text"),
    [("SEKALI_RETRY_BACKOFF", "1;2"), ("SEKALI_BODY_LIMIT", "1"), ("SEKALI_STORE_LOGS", "maybe")],
)
def test_a_text_that_the_variable_refuses_is_refused_as_a_setting(environ, name, text):
    with pytest.raises(ImproperlyConfigured, match=f"The setting {name} must be"):
        project(**{name: text}).variables()


def test_an_empty_text_is_no_number_and_a_path_is_a_text(environ):
    found = project(SEKALI_TIME_LIMIT="", SEKALI_BROKER_CA_CERTS=Path("/etc/ca.pem"))
    assert (found.SEKALI_TIME_LIMIT, found.BROKER_CA_CERTS) == (90, "/etc/ca.pem")


@pytest.mark.parametrize("service", ["SEKALI", "SEKALI_EXPORTER", "SEKALI_SERVICE", "SEKALI_PORT"])
def test_the_variables_of_a_kubernetes_service_are_ignored(environ, service):
    links = {
        "SERVICE_PORT": "9100",
        "SERVICE_PORT_HTTP_METRICS": "9100",
        "PORT": "tcp://10.0.0.7:9100",
        "PORT_9100_TCP": "tcp://10.0.0.7:9100",
        "PORT_9100_TCP_PROTO": "tcp",
        "PORT_9100_TCP_PORT": "9100",
        "PORT_53_UDP_ADDR": "10.0.0.7",
    }
    environ.update({f"{service}_{name}": value for name, value in links.items()})
    assert len(env.unknown("SEKALI_")) == len(links)  # without its host, there is no such Service
    environ.update({f"{service}_SERVICE_HOST": "10.0.0.7", f"{service}_TYPO": "1"})
    assert env.unknown("SEKALI_") == [f"{service}_TYPO"]


def test_a_setting_is_given_even_with_its_default(environ):
    assert not project().is_given("SEKALI_CHILD_MEMORY")
    assert project(SEKALI_CHILD_MEMORY=400).is_given("SEKALI_CHILD_MEMORY")
