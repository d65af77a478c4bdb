"""``doctor`` in a project whose URLs import the module that adds its schedule."""

import json

import pytest

from tests.lab.durable.applications import SITE

pytestmark = pytest.mark.slow

SETTINGS = f"""
from {SITE}.settings import *
import {SITE}.worker
ROOT_URLCONF = "urls"
"""
URLS = f"""
from {SITE}.worker import app

@app.on_after_finalize.connect
def schedule(sender, **_):
    sender.add_periodic_task(3600, sender.signature("echo"), name="tidy")

urlpatterns = []
"""


def doctor(site, directory, urls):
    (directory / "with_urls.py").write_text(SETTINGS)
    (directory / "urls.py").write_text(urls)
    site.env["DJANGO_SETTINGS_MODULE"] = "with_urls"
    done = site.attempt("-m", "django", "doctor", "--json")
    return [each["problem"] for each in json.loads(done.stdout)["schedules"]], done.stderr


def test_it_sees_that_beat_is_not_running(site, tmp_path):
    assert doctor(site, tmp_path, URLS)[0] == [
        "Celery's beat is down, or cannot reach the database."
    ]


@pytest.mark.release
def test_it_still_reports_if_the_urls_are_broken(site, tmp_path):
    problems, log = doctor(site, tmp_path, "raise ImportError('No module named views')")
    assert problems == []
    assert "No module named views" in log
