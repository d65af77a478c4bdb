import os

import pytest

from operations.testing import stored_calls


@pytest.fixture(autouse=True)
def store_calls():
    if os.environ.get("WAY") == "eager":
        yield
    else:
        with stored_calls():
            yield
