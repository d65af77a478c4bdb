import json
import os
from pathlib import Path

import pytest

from operations.testing import stored_calls


@pytest.fixture(autouse=True)
def store_calls():
    if os.environ.get("WAY") == "eager":
        yield
    else:
        with stored_calls():
            yield


def pytest_warning_recorded(warning_message, nodeid):
    with Path("warnings.jsonl").open("a") as file:
        file.write(json.dumps([nodeid, str(warning_message.message)]) + "\n")
