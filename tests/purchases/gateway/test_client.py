"""The HTTP client of the Stripe library: connections, forks and time limits."""

from pathlib import Path

import pytest
from pytest_django import Settings

from purchases import gateway
from tests.lab.scripts import run_script
from tests.lab.time_limit import interrupted_after
from tests.purchases.gateway.calls import charge, error_body
from tests.sandbox.canned import Canned, canned_server
from tests.sandbox.controls import API_KEY
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


def test_each_call_is_sent_once(settings: Settings) -> None:
    """The library does not retry; the operation does."""
    settings.STRIPE_API_KEY = API_KEY
    for status in (409, 429, 500, 503):
        retry = {"Stripe-Should-Retry": "true"}
        with canned_server(Canned(status, error_body("x", "api_error"), retry)) as server:
            settings.STRIPE_API_BASE = server.url
            with pytest.raises((gateway.GatewayUnavailable, gateway.KeyInUse)):
                charge()
            assert len(server.seen) == 1


def test_a_password_file_does_not_replace_the_api_key(
    settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some HTTP clients replace the Authorization header by an entry of .netrc."""
    netrc = tmp_path / "netrc"
    netrc.write_text("default login somebody password secret\n")
    monkeypatch.setenv("NETRC", str(netrc))
    settings.STRIPE_API_KEY = "sk_test_of_this_test"
    with canned_server(Canned(500, error_body("x", "api_error"))) as server:
        settings.STRIPE_API_BASE = server.url
        with pytest.raises(gateway.GatewayUnavailable):
            charge()
    assert server.seen[0].headers["Authorization"] == "Bearer sk_test_of_this_test"


def test_a_time_limit_passes_through_the_call(sandbox: SandboxProcess) -> None:
    """The library treats every exception as a network error; this one must pass."""
    charge()  # loads the library
    sandbox.faults(gateway={"mode": "slow", "delay_s": 3600})
    with interrupted_after(0.3):
        charge()
    sandbox.faults()
    assert charge().replayed is True


def test_calls_share_one_connection(settings: Settings) -> None:
    """There is no new TLS handshake for each call."""
    settings.STRIPE_API_KEY = API_KEY
    with canned_server(Canned(404, error_body("resource_missing"))) as server:
        settings.STRIPE_API_BASE = server.url
        for _ in range(5):
            with pytest.raises(gateway.Rejected):
                gateway.retrieve("pi_1")
    assert len(server.seen) == 5
    assert len({seen.peer for seen in server.seen}) == 1


_FORKING = """
import os, sys
from django.conf import settings
settings.configure(STRIPE_API_KEY="sk_test_fork", STRIPE_API_BASE=sys.argv[1])
from tests.purchases import payments

def charge(name):
    for number in range(25):
        made = payments.charge(f"{name}:{number}", name, 100 + number, "eur", "pm_card_visa")
        assert (made.key, made.amount) == (f"{name}:{number}", 100 + number), made

payments.charge("parent:first", "parent", 50, "eur", "pm_card_visa")
child = os.fork()
if child == 0:
    try:
        charge("child")
    except BaseException as error:
        print(repr(error), file=sys.stderr)
        os._exit(1)
    os._exit(0)
charge("parent")
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_a_forked_child_does_not_read_the_answers_of_its_parent(sandbox: SandboxProcess) -> None:
    """A worker may fork after the client was used."""
    done = run_script(_FORKING, sandbox.gateway_url)
    assert (done.returncode, done.stderr) == (0, "")
    assert len(sandbox.charges()) == 51
