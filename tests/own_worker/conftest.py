from contextlib import ExitStack

import pytest

from tests.own_worker.shop import OwnWorkerShop

TEMPLATE = "own_worker_template"


@pytest.fixture(scope="session")
def shop_template(lab, tmp_path_factory):
    """A database with the tables of the project and of Sekali, and none of the example's."""
    lab.postgres.start()
    directory = tmp_path_factory.mktemp("own_worker") / "template"
    with OwnWorkerShop(lab, directory, lab.postgres.create(TEMPLATE), SEKALI="installed") as shop:
        shop.python("manage.py", "migrate")
    return TEMPLATE


@pytest.fixture
def new_shop(lab, postgres, broker, locks, shop_template, tmp_path):
    """Makes a shop with a new database. Its first argument is the value of ``$SEKALI``."""
    with ExitStack() as shops:

        def make(stage, **env):
            broker.flush()
            locks.flush()
            database = postgres.create(f"shop_{stage}", shop_template)
            shop = shops.enter_context(
                OwnWorkerShop(lab, tmp_path / stage, database, SEKALI=stage, **env)
            )
            shops.callback(lambda: print(shop.logs()))  # noqa: T201  (shown if the test fails)
            return shop

        yield make
