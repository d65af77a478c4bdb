"""The shop's environment variables without the prefix ``SEKALI_`` take effect."""

import json
import os
import sys

import pytest

from deploy.local.command import Command
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow

#: The value that each variable's text must give. None of them is a default.
VALUES = {
    "BEHIND_TLS": True,
    "BROKER_CA_CERTS": "/etc/ca.pem",
    "BROKER_SENTINEL_MASTER": "shop",
    "BROKER_SENTINEL_TLS": True,
    "BROKER_URL": "redis://127.0.0.1:1/4",
    "CACHE_ALIAS": "default",
    "CACHE_AUDIT_INTERVAL": 61,
    "CACHE_LOADS": 5,
    "CACHE_LOAD_WAIT": 3,
    "CACHE_REPAIR_DELAY": 4,
    "CACHE_REST": 3,
    "CACHE_TIMEOUT": 0.75,
    "CACHE_URL": "redis://127.0.0.1:1/5",
    "DATABASE_IDLE_IN_TRANSACTION_TIMEOUT": 16,
    "DATABASE_LOCK_TIMEOUT": 6,
    "DATABASE_POOLED": True,
    "DATABASE_STATEMENT_TIMEOUT": 31,
    "LOCKS_BACKEND": "postgres",
    "LOCKS_DATABASE": "leases",
    "LOCKS_OLD_AFTER": 301,
    "LOCKS_TIMEOUT": 0.75,
    "LOCKS_URL": "redis://127.0.0.1:1/6",
    "METRICS_TOKEN": "of-this-test",
    "WORKER_EVENTS": True,
}
SHOW = """
import json, sys
from django.conf import settings
from config import celery_app
from sekali.conf import conf
print(json.dumps(eval(sys.argv[1])))
"""


@pytest.fixture
def run(lab):
    """Evaluate an expression with the shop's settings. Nothing connects to a server."""

    def run(expression, **variables):
        env = {"PATH": os.environ["PATH"], **{name: str(each) for name, each in variables.items()}}
        argv = [sys.executable, "-u", "-c", SHOW, expression]
        return lab.launcher.run(Command(name="settings", argv=argv, env=env), PATIENCE)

    return run


@pytest.fixture
def shown(run):
    def shown(expression, **variables):
        done = run(expression, **variables)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    return shown


def test_each_variable_sets_sekalis_setting(shown):
    expression = f"{{name: getattr(conf, name) for name in {list(VALUES)}}}"
    assert shown(expression, **VALUES) == VALUES
    assert [name for name, default in shown(expression).items() if default == VALUES[name]] == []


def test_the_settings_of_django_and_celery_follow(shown):
    expression = """[
        settings.SESSION_COOKIE_SECURE,
        settings.DATABASES["default"]["DISABLE_SERVER_SIDE_CURSORS"],
        settings.CACHES["default"]["LOCATION"],
        celery_app.conf.broker_write_url,
        celery_app.conf.worker_enable_remote_control,
    ]"""
    expected = [True, True, VALUES["CACHE_URL"], VALUES["BROKER_URL"], True]
    assert shown(expression, **VALUES, WORKER_REMOTE_CONTROL=1) == expected


def test_the_servers_default_to_separate_databases(shown):
    urls = "[conf.BROKER_URL, conf.LOCKS_URL, conf.CACHE_URL]"
    other = "redis://127.0.0.1:1/7"
    assert shown(urls, REDIS_URL=other) == [f"redis://localhost:6379/{n}" for n in range(3)]
    assert shown(urls, SEKALI_REDIS_URL=other) == [other] * 3


def test_a_file_gives_a_value_and_the_full_name_wins(shown, tmp_path):
    (file := tmp_path / "token").write_text("from a file\n")
    assert shown("conf.METRICS_TOKEN", METRICS_TOKEN_FILE=file) == "from a file"
    assert shown("conf.CACHE_LOADS", CACHE_LOADS=5, SEKALI_CACHE_LOADS=6) == 6


def test_an_invalid_value_is_reported_under_its_own_name(run):
    assert "variable BEHIND_TLS must be" in run("conf.BEHIND_TLS", BEHIND_TLS="maybe").stderr


@pytest.mark.parametrize("name", ["DATABASE_ISOLATION", "SEKALI_DATABASE_ISOLATION"])
def test_only_the_api_may_raise_the_isolation_level(run, shown, name):
    options, strict = 'settings.DATABASES["default"]["OPTIONS"]["options"]', {name: "serializable"}
    assert "isolation=serializable" in shown(options, SEKALI_ROLE="api", **strict)
    assert "only for the role api" in run(options, SEKALI_ROLE="worker", **strict).stderr
