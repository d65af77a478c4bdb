"""Reading settings from the environment."""

import os
import sys
import traceback
from collections.abc import Iterator
from io import StringIO
from pathlib import Path
from urllib.parse import quote

import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command

from config import readers
from deploy.local.command import Command
from sekali import env
from sekali.conf import conf
from tests.lab.services import Lab


@pytest.fixture(autouse=True)
def _declared_here() -> Iterator[None]:
    """Forget what the tests declare."""
    before = dict(env.VARIABLES)
    yield
    env.VARIABLES.clear()
    env.VARIABLES.update(before)


def test_a_value_may_come_from_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret = tmp_path / "secret"
    secret.write_text("from a file\n")
    monkeypatch.setenv("A_SECRET_FILE", str(secret))
    assert env.secret("A_SECRET") == "from a file"
    monkeypatch.setenv("A_SECRET", "from the environment")
    with pytest.raises(ImproperlyConfigured, match="only one of A_SECRET and A_SECRET_FILE"):
        env.secret("A_SECRET")
    monkeypatch.delenv("A_SECRET")
    secret.unlink()
    with pytest.raises(ImproperlyConfigured, match="A_SECRET_FILE: cannot read"):
        env.secret("A_SECRET")


@pytest.mark.parametrize("password", ["secret/word", "secret#word", "secret?word"])
def test_a_password_that_breaks_its_url_is_not_shown(
    monkeypatch: pytest.MonkeyPatch, password: str
) -> None:
    """Such characters must be encoded. Otherwise a later error would show a part of it."""
    monkeypatch.setenv("A_URL", f"redis://:{password}@localhost/0")
    with pytest.raises(ImproperlyConfigured) as error:
        env.url("A_URL", "")
    assert "secret" not in "".join(traceback.format_exception(error.value))
    monkeypatch.setenv("A_URL", f"redis://:{quote(password, safe='')}@localhost/0")
    assert env.url("A_URL", "")


def test_an_address_of_another_service_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before anything connects to it."""
    monkeypatch.setenv("A_URL", "https://localhost;amqp://localhost")
    with pytest.raises(ImproperlyConfigured, match=r"A_URL must be .* http:// or https://"):
        env.url("A_URL", "", schemes=("http", "https"))


def test_a_password_may_be_an_option_of_the_database() -> None:
    """It is a secret there, too."""
    found = readers.database("NOT_SET", "postgresql://db-1/sekali?user=me&password=a%40b")
    assert (found["USER"], found["PASSWORD"], found["OPTIONS"]) == ("me", "a@b", {})


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://me:a@secret@db-1/sekali",
        "postgresql://me:secret/word@db-1/sekali",
        "postgresql://me:secret%word@db-1/sekali",
        "postgresql://me:secret@db-1/sekali?unknown=1",
        "postgresql://me:secret@db-1",
        "dbname=sekali password=secret",
    ],
)
def test_a_malformed_database_is_refused_and_not_shown(monkeypatch, url):
    monkeypatch.setenv("A_URL", url)
    with pytest.raises(ImproperlyConfigured, match="A_URL must be postgresql://") as error:
        readers.database("A_URL", "")
    assert "secret" not in "".join(traceback.format_exception(error.value))


def test_a_database_may_have_a_standby() -> None:
    found = readers.database(
        "NOT_SET", "postgresql://me:a%40b@db-1,[::1]:5433/sekali?sslmode=require"
    )
    assert (found["HOST"], found["PORT"], found["PASSWORD"]) == ("db-1,::1", ",5433", "a@b")
    assert found["OPTIONS"] == {"sslmode": "require", "target_session_attrs": "read-write"}
    alone = readers.database("NOT_SET", "postgresql://me@db-1:5433/sekali")
    assert (alone["HOST"], alone["PORT"], alone["OPTIONS"]) == ("db-1", "5433", {})


def test_the_command_shows_what_is_in_force_and_no_secret() -> None:
    output = StringIO()
    call_command("settings", stdout=output)
    lines = output.getvalue().splitlines()
    assert "* SEKALI_PARK_DELAY = 0.5" in lines
    assert "  SEKALI_BODY_LIMIT = 65536" in lines
    assert "* SECRET_KEY = [hidden]" in lines
    password = settings.DATABASES["default"]["PASSWORD"]
    for secret in (settings.SECRET_KEY, password, conf.BROKER_URL, settings.STRIPE_API_KEY):
        assert secret not in output.getvalue()


@pytest.mark.in_ci("*serve", "*worker")
@pytest.mark.parametrize(
    "command",
    [f"manage.py {name}" for name in ("serve", "dispatch", "exporter", "sekali_worker")],
)
@pytest.mark.slow
def test_a_process_does_not_start_with_a_misspelt_variable(command: str, lab: Lab) -> None:
    argv = [sys.executable, "-u", *command.split()]
    misspelt = {**os.environ, "SEKALI_DISPATCH_INTERVALL": "1"}
    done = lab.launcher.run(Command(name="misspelt", argv=argv, env=misspelt), timeout=240)
    assert done.returncode == 1
    assert "Did you mean SEKALI_DISPATCH_INTERVAL?" in done.stderr
