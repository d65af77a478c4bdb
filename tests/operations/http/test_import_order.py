"""``rest_framework.views`` imports the classes in the settings while it is being imported."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.release

PROGRAM = """
import django
from django.conf import settings
settings.REST_FRAMEWORK |= {
    "DEFAULT_AUTHENTICATION_CLASSES": ["operations.http.authentication.BearerAuthentication"],
    "DEFAULT_PARSER_CLASSES": ["operations.http.json_parser.StrictJSONParser"],
    "DEFAULT_CONTENT_NEGOTIATION_CLASS": "operations.http.content_negotiation.LenientNegotiation",
    "DEFAULT_THROTTLE_CLASSES": ["operations.http.rate_limits.ReadLimit"],
}
settings.MIDDLEWARE = ["operations.http.middleware.RequestLogMiddleware"]
django.setup()
import FIRST
from operations.api import SubmitView
from django.test import Client
assert Client().get("/api/v1/operations").status_code == 401
"""


@pytest.mark.parametrize("module", ["rest_framework.views", "operations.api.submit"])
def test_any_module_may_come_first(module):
    command = [sys.executable, "-c", PROGRAM.replace("FIRST", module)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
