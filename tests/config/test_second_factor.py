"""The admin with ``ADMIN_SECOND_FACTOR``."""

import base64
from urllib.parse import parse_qs, urlsplit

import httpx
import pytest
from django.contrib.auth.models import User
from django_otp.oath import totp

from tests.lab.processes import Stack
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

PASSWORD = "correct horse battery"


def test_the_admin_asks_for_a_code_of_the_registered_device(stack: Stack) -> None:
    """Name and password alone open nothing."""
    stack.env["ADMIN_SECOND_FACTOR"] = "1"
    stack.manage("migrate", "--verbosity", "0")
    User.objects.create_superuser("chief", password=PASSWORD)
    address = stack.manage("second_factor", "chief").splitlines()[-1]
    secret = base64.b32decode(parse_qs(urlsplit(address).query)["secret"][0])
    stack.start(workers=0, dispatchers=0, sandbox=False)

    with httpx.Client(base_url=stack.api_url, timeout=240) as browser:

        def log_in(**more: str) -> httpx.Response:
            page = browser.get("/admin/login/").text
            token = page.partition('name="csrfmiddlewaretoken" value="')[2].partition('"')[0]
            form = {"csrfmiddlewaretoken": token, "username": "chief", "password": PASSWORD}
            return browser.post("/admin/login/?next=/admin/", data={**form, **more})

        asked = log_in()
        assert asked.status_code == 200
        assert 'name="otp_token"' in asked.text
        assert browser.get("/admin/").status_code == 302
        device = asked.text.partition("<select")[2].partition('<option value="otp_')[2]
        chosen = {"otp_device": f"otp_{device.partition(chr(34))[0]}"}
        assert log_in(**chosen, otp_token="000000").status_code == 200

        def log_in_with_code() -> bool:
            """After a wrong code the device accepts none for a second."""
            return log_in(**chosen, otp_token=f"{totp(secret):06d}").status_code == 302

        wait_until(log_in_with_code, every=0.5)
        assert browser.get("/admin/").status_code == 200
        cookie = asked.headers["Set-Cookie"]
        assert "HttpOnly" in cookie
        assert "SameSite=Strict" in cookie
        assert asked.headers["Referrer-Policy"] == "same-origin"
