"""The API does what its OpenAPI document says: schemathesis finds nothing, in any of its phases."""

import subprocess
import sys
from pathlib import Path

import pytest
from django.contrib.auth.models import User

from inventory.models import Product
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.operations.api.client import new_client
from tests.operations.operators.dead_letters.dead import dead_letter

pytestmark = pytest.mark.release

HERE = Path(__file__).parent
#: The skus that schemathesis makes of the limits in the document.
SHORT_AND_LONG = ["0" * length for length in (1, 2, 63, 64)]
#: The tag of the endpoints for staff.
OPERATORS = "operators"


@pytest.fixture
def known(stack: Stack) -> dict[str, str]:
    """A running API with some data, and what schemathesis has to know about it."""
    for sku in ("sku-1", *SHORT_AND_LONG):
        Product.objects.create(
            sku=sku, name="A thing", price_minor=100, currency="eur", available=1_000_000
        )
    for _ in range(3):
        dead_letter("purchases.purchase", sku="sku-1")
    stack.env |= {
        "EXTRA_APPS": "",  # the kinds of the tests are no part of the API
        "SEKALI_RATE_LIMIT": "1000000",
        "SEKALI_READ_RATE_LIMIT": "1000000",
    }
    stack.start(dispatchers=0)
    User.objects.create_superuser("root")
    with new_client(stack.api_url, "root") as client:
        bought = client.post("/api/v1/purchases", {"sku": "sku-1"}).headers["Location"]
        result = wait_until(lambda: client.get(bought).json()["result"])
        return {"API_TOKEN": client.token, "PURCHASE": result["purchase_id"]}


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "endpoints",
    [
        pytest.param(f"--exclude-tag={OPERATORS}", id="clients"),
        pytest.param(f"--include-tag={OPERATORS}", id="operators"),
    ],
)
def test_schemathesis_finds_nothing(stack: Stack, known: dict[str, str], endpoints: str) -> None:
    found = subprocess.run(
        [
            *(sys.executable, "-m", "schemathesis.cli"),
            f"--config-file={HERE / 'schemathesis.toml'}",
            *("run", f"{stack.api_url}/api/schema", "--no-color", "--max-examples=3", endpoints),
            "--suppress-health-check=too_slow",
        ],
        cwd=stack.directory,  # it leaves files there
        env={**stack.env, **known, "PYTHONPATH": str(HERE.parent.parent)},
        capture_output=True,
        text=True,
        timeout=800,
        check=False,
    )
    assert found.returncode == 0, found.stdout + found.stderr
