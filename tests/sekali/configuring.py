"""Sekali's configuration for given settings and environment variables."""

import os
from types import SimpleNamespace

import pytest

from sekali import env
from sekali.conf import Conf


@pytest.fixture
def environ(monkeypatch):
    monkeypatch.setattr(env, "VARIABLES", {})
    monkeypatch.setattr(os, "environ", {})
    return os.environ


def project(**settings):
    return Conf(SimpleNamespace(**settings))
