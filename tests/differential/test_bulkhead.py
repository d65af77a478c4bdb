import pytest

from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

COURIER = "tests.differential.service.courier"


@pytest.mark.parametrize("is_durable", [True])
@pytest.mark.parametrize("pool", ["prefork", pytest.param("gevent", marks=pytest.mark.release)])
def test_a_part_of_a_chord_waits_for_its_share_of_the_worker(new_service, broker, pool):
    shop = new_service("shop", broker.url, result_backend=broker.url, imports=[COURIER])
    shop.env["SEKALI_REDIS_URL"] = broker.url
    shop.call(
        f"from celery import chord; from {COURIER} import label",
        "chord([label.s('a'), label.s('b')])(note.si('body'))",
    )
    shop.worker(f"-c 2 -P {pool}")
    wait_until(lambda: any(shop.column("SELECT deferrals FROM operations_operation")), every=0.1)
    assert len(shop.runs(1)) == 1
    shop.open_gate()
    assert shop.endings(3) == ["done"] * 3
    assert shop.runs() == [("shop", text) for text in ("a", "b", "body")]
