"""``SEKALI_DEFAULTS`` only chooses default values."""

import json
import sys
from contextlib import suppress

import pytest
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command

from deploy.local import TREE
from sekali import __version__
from sekali.conf import Conf
from sekali.defaults import NEWEST, Defaults, defaults_of
from tests.host.installation import HostProject
from tests.sekali.configuring import environ, project

__all__ = ["environ"]

#: Each default without the setting, and with "0.14". Projects rely on both, so never edit a value.
RELEASED = {
    "until_commit": (False, True),
    "if_held": ("raise", "wait"),
    "fail_fast": (True, False),
    "raise_errors": (False, True),
    "SEKALI_SEAL_FINGERPRINTS": (False, True),
    "SEKALI_HIDE_TEXT": (None, True),
    "SEKALI_ENCRYPT_STEPS": (False, True),
    "SEKALI_NAMES_FROM_TEXT": (False, True),
    "SEKALI_MERGE_LONG_BURSTS": (False, True),
    "SEKALI_UNIQUE_BY_PRIORITY": (False, True),
    "SEKALI_UNIQUE_BY_SCHEMA": (False, True),
    "SEKALI_BREAKER_SKIP_AMBIGUOUS": (False, True),
    "SEKALI_SENTRY_SKIP_EXPECTED": (False, True),
    "SEKALI_CACHE_IN_TESTS": (False, True),
    "SEKALI_EAGER_OPTIONS": (False, True),
}


#: What "0.15" turns on besides.
ADDED = (
    "SEKALI_ATOMIC_RECOVERY",
    "SEKALI_LEASES_AS_LOCKS",
    "SEKALI_BREAKER_BEFORE_START",
    "SEKALI_STRICT_INVALIDATION",
)
#: What "0.17" turns on besides.
LATEST = ("SEKALI_FAIL_LOST_WRITES", "SEKALI_TOLERATE_LEASE_EXPIRY", "SEKALI_STRICT_CHECKS")


def test_the_meaning_of_a_release_is_fixed():
    old, new = defaults_of("")._asdict(), defaults_of("0.14")._asdict()
    assert {name: (old[name], new[name]) for name in old if old[name] != new[name]} == RELEASED
    assert defaults_of("0.13") == defaults_of("")
    assert defaults_of("0.15")._asdict() == new | dict.fromkeys(ADDED, True)
    assert defaults_of("0.16") == defaults_of("0.15")
    assert defaults_of("0.17")._asdict() == new | dict.fromkeys(ADDED + LATEST, True)


def test_the_installed_version_is_a_name_of_the_newest_defaults():
    assert defaults_of(__version__) == defaults_of(NEWEST)


@pytest.mark.parametrize("given", [" 0.15", "0.15\r\n", "0.15.0"])
def test_a_release_may_have_blanks_or_its_full_number(environ, given):
    assert project(SEKALI_DEFAULTS=given).defaults == defaults_of("0.15")
    environ["SEKALI_DEFAULTS"] = given
    assert project().defaults == defaults_of("0.15")


@pytest.mark.parametrize("name", sorted(vars(Conf).keys() & Defaults._fields))
def test_a_setting_follows_the_release_unless_it_is_given(environ, name):
    release = "0.17" if name in LATEST else "0.15" if name in ADDED else "0.14"
    old, new = RELEASED.get(name, (False, True))
    assert getattr(project(), name) is old
    assert getattr(project(SEKALI_DEFAULTS=release), name) is new
    assert getattr(project(SEKALI_DEFAULTS=release, **{name: False}), name) is False
    environ["SEKALI_DEFAULTS"] = release
    assert getattr(project(), name) is new
    environ[name] = "0"
    assert getattr(project(), name) is False


@pytest.mark.parametrize("release", ["0.41", "0.14.7", "latest", 0.14, True])
def test_anything_but_a_known_release_is_an_error(environ, release):
    with pytest.raises(ImproperlyConfigured, match="SEKALI_DEFAULTS must be"):
        _ = project(SEKALI_DEFAULTS=release).defaults


START = """
import django, json
django.setup()
print("started")
from sekali.conf import conf
print(json.dumps([conf.SEKALI_SEAL_FINGERPRINTS, conf.SEKALI_HIDE_TEXT]))
"""
STAR, NEW = "from sekali.settings import *", "SEKALI_DEFAULTS = '0.14'"


@pytest.fixture
def start(lab, postgres, tmp_path):
    def start(*lines, apps=("operations", "locks"), **env):
        env |= {"PYTHONPATH": f"{tmp_path}:{TREE}", "DJANGO_SETTINGS_MODULE": "settings"}
        site = HostProject(lab, sys.executable, tmp_path, postgres.url_of("unused"), **env)
        apps = ["django.contrib.auth", "django.contrib.contenttypes", *apps]
        site.append("settings.py", "\n".join([f"INSTALLED_APPS = {apps}", *lines]))
        return site.attempt("-c", START)

    return start


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "env", "expected"),
    [
        ([STAR], {}, [False, None]),
        ([STAR, NEW], {}, [True, True]),
        ([NEW, STAR], {}, [True, True]),
        ([STAR], {"SEKALI_DEFAULTS": "0.14"}, [True, True]),
        ([STAR, NEW, "SEKALI_SEAL_FINGERPRINTS = False"], {}, [False, True]),
        ([STAR, NEW], {"SEKALI_HIDE_TEXT": "0"}, [True, False]),
    ],
)
@pytest.mark.defaults("")
def test_the_star_import_copies_no_old_default(start, lines, env, expected):
    done = start(*lines, **env)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1]) == expected


@pytest.mark.slow
@pytest.mark.parametrize("apps", [["operations", "locks"], ["locks"], ["operations"]], ids=str)
def test_an_unknown_release_stops_the_start(start, apps):
    done = start("SEKALI_DEFAULTS = '0.41'", apps=apps)
    assert "started" not in done.stdout
    assert "SEKALI_DEFAULTS must be" in done.stderr


@pytest.mark.defaults("0.14")
def test_the_command_shows_the_chosen_values_as_not_set(capsys):
    call_command("settings")
    lines = capsys.readouterr().out.splitlines()
    assert {"* SEKALI_DEFAULTS = 0.14", "  SEKALI_HIDE_TEXT = True"} <= set(lines)


@pytest.mark.slow
@pytest.mark.usefixtures("database", "broker", "locks", "cache_server")
@pytest.mark.parametrize(("release", "marks"), [("", ["note"]), (NEWEST, [])])
def test_only_a_note_of_doctor_mentions_its_absence(settings, capsys, release, marks):
    settings.SEKALI_DEFAULTS = release
    with suppress(SystemExit):  # no worker runs
        call_command("doctor")
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines if "SEKALI_DEFAULTS" in line] == marks
    assert "SEKALI_DEFAULTS" not in repr(checks.run_checks(include_deployment_checks=True))
