"""Projects bring their own admin theme, and subclass our pages."""

from pathlib import Path

import pytest
from django.apps import apps
from django.contrib import admin
from django.contrib.auth.models import User

from operations.admin import ScheduleAdmin, StoredScheduleAdmin
from operations.models import Schedule, StoredSchedule

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks", "broker")]


@pytest.fixture
def request_of_chief(rf):
    request = rf.get("/")
    request.user = User.objects.create_superuser("ada")
    return request


def test_a_theme_needs_no_block_named_responsive(chief, settings, tmp_path):
    (tmp_path / "admin").mkdir()
    base = "{% block extrahead %}{% endblock %}Themed{% block content %}{% endblock %}"
    (tmp_path / "admin" / "base.html").write_text(base)
    settings.TEMPLATES = [settings.TEMPLATES[0] | {"DIRS": [tmp_path]}]
    for address in ("worker/", "operation/", "kindcontrol/scripted.local/change/"):
        page = chief.get(f"/admin/operations/{address}").text
        assert [page.count(text) for text in ("Themed", "pages.css", "follow.js")] == [1, 1, 1]


def test_another_engine_may_take_every_template_outside_the_admin():
    """django-jinja is often set up like this. Its engine could not parse our templates."""
    for app in "operations", "locks":
        root = Path(apps.get_app_config(app).path, "templates")
        assert [each.name for each in root.iterdir()] == ["admin"]


def test_every_list_takes_extra_context(request_of_chief):
    for model, pages in admin.site._registry.items():
        if model._meta.app_label == "operations":
            response = pages.changelist_view(request_of_chief, extra_context={"team": "blue"})
            assert response.context_data["team"] == "blue", model


@pytest.mark.parametrize(
    ("base", "model", "columns"),
    [
        (StoredScheduleAdmin, StoredSchedule, (*StoredScheduleAdmin.list_display, "priority")),
        (ScheduleAdmin, Schedule, ("name", "timetable", "status", "last_result")),
    ],
)
def test_a_subclass_may_choose_its_columns(request_of_chief, base, model, columns):
    pages = type("Own", (base,), {"list_display": columns})(model, admin.site)
    assert pages.check() == []
    assert {"pause", "resume", "run_now", "delete"} <= pages.get_actions(request_of_chief).keys()
    listed = pages.changelist_view(request_of_chief).context_data["cl"]
    assert (listed.model, *listed.list_display[1:]) == (model, *columns)
