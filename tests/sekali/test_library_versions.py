"""A system check names a library that the hooks do not fit."""

import tomllib

import pytest
from django.core import checks
from packaging.requirements import Requirement
from packaging.version import Version

from deploy.local import TREE
from operations.celery import library_versions
from operations.celery.library_versions import Library


def messages(monkeypatch, **installed):
    def version(name):
        if name not in installed:
            raise library_versions.metadata.PackageNotFoundError(name)
        return installed[name]

    monkeypatch.setattr(library_versions.metadata, "version", version)
    return {message.id: message.msg for message in checks.run_checks(tags=["operations"])}


def test_the_locked_versions_are_supported():
    assert library_versions.check_versions() == []


@pytest.mark.parametrize(
    ("name", "version", "id"),
    [
        ("celery", "5.5.3", "operations.E030"),
        ("celery", "5.8.0rc1", "operations.W030"),
        ("kombu", "5.8.0", "operations.W030"),
        ("httpx", "1.0.dev3", "operations.W030"),
        ("sentry-sdk", "4.0", "operations.W030"),
    ],
)
def test_an_unsupported_version_is_named(monkeypatch, name, version, id):
    assert name in messages(monkeypatch, **{name: version})[id]


def test_a_row_can_depend_on_another_library(monkeypatch):
    monkeypatch.setattr(library_versions, "LIBRARIES", [Library("a", "2", beside="b>=3")])
    assert "a 1 beside b>=3" in messages(monkeypatch, a="1", b="3.0rc1")["operations.E030"]
    assert "operations.E030" not in messages(monkeypatch, a="1", b="2.9")
    assert "operations.E030" not in messages(monkeypatch, a="1")


@pytest.mark.parametrize(
    ("installed", "is_refused"),
    [
        ({"asgiref": "3.8.1"}, True),
        ({"redis": "5.0.4", "kombu": "5.7.0"}, True),
        ({"redis": "5.0.4", "kombu": "5.6.2", "asgiref": "3.9.0"}, False),
    ],
)
def test_versions_that_would_fail_in_a_worker(monkeypatch, installed, is_refused):
    assert ("operations.E030" in messages(monkeypatch, **installed)) == is_refused


def test_what_the_installer_accepts_is_not_too_old():
    project = tomllib.loads((TREE / "pyproject.toml").read_text())["project"]
    lowest = {
        each.name: Version(bound.version)
        for each in map(Requirement, project["dependencies"])
        for bound in each.specifier
    }
    for library in library_versions.LIBRARIES:
        if not library.beside:
            assert lowest.get(library.name, Version("0")) >= Version(library.oldest), library
    assert lowest["redis"] <= Version("5.0")  # projects pin it beside Celery 5.6


def test_the_check_prints_the_commands_for_a_kombu_that_needs_a_newer_redis(monkeypatch):
    messages(monkeypatch, redis="5.0.3", kombu="5.7.0")
    (error,) = library_versions.check_versions()
    assert error.hint.split("\n\t") == [
        "Run: pip install 'redis>=6.1,<7'",
        "To keep 5.0.3, run: pip install 'celery<5.7' 'kombu<5.7'",
    ]
