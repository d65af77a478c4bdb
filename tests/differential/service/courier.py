"""A task whose dependency may have half of a worker."""

from operations import Dependency
from tests.differential.service import app, wait

COURIER = Dependency("courier", connect_timeout=1, total_timeout=600, share=0.5)


@app.task(autoretry_for=(OSError,), max_retries=0, sekali={"dependencies": ["courier"]})
def label(text):
    with COURIER.call():
        wait(text)
