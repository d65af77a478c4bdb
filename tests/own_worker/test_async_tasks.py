"""An async view behind uvicorn awaits an async task on a real worker."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from deploy.local.ports import HOST
from tests.lab.brokers import rabbit_server
from tests.lab.waiting import PATIENCE, wait_until
from tests.own_worker.drill import new_drill

__all__ = ["new_drill", "rabbit_server"]

SETTINGS = """
ROOT_URLCONF, ALLOWED_HOSTS, CELERY_IMPORTS = "shop.coroutines", ["*"], ["shop.coroutines"]
"""
UVICORN = "-m uvicorn django.core.asgi:get_asgi_application --factory"


@pytest.mark.slow
@pytest.mark.in_ci("redis-prefork")
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_the_task_commits_once_despite_a_database_outage(new_drill, lab, postgres, pool):
    shop, port = new_drill().shop, lab.port()
    shop.project.append("mysite/settings.py", SETTINGS)
    shop.project.start(f"{UVICORN} --host {HOST} --port {port}", ready="Uvicorn running")
    shop.worker(f"-P {pool} -c 1")

    def add_team(name):
        return httpx.get(f"http://{HOST}:{port}/{name}", timeout=PATIENCE, trust_env=False)

    shop.open("red")
    assert add_team("red").json() == {"teams": 1}
    with ThreadPoolExecutor(1) as client:
        waiting = client.submit(add_team, "blue")
        wait_until(lambda: ["blue"] in shop.notes("start"))
        postgres.kill()
        shop.open("blue")
        assert add_team("green").status_code == 503
        postgres.start()
        assert waiting.result().json() == {"teams": 2}
    assert shop.notes("start") == [["red"], ["blue"], ["blue"]]
