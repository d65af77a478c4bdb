"""Tests that need requests-mock, respx and Faker."""

from faker import Faker
from shop import tasks
from shop.models import Order

from operations.testing import drain


def run(*several):
    for task in several:
        task.delay(Order.objects.create().pk)
        drain()


def test_with_requests_mock(db, requests_mock):
    requests_mock.post(tasks.CHARGES)
    run(tasks.post, tasks.post_ok)


def test_with_respx(db, respx_mock):
    respx_mock.post(tasks.CHARGES)
    run(tasks.ignore_status, tasks.ignore_status_ok)


def test_with_faker(db):
    for _ in range(Faker().random_int(1, 30)):
        Order.objects.create()
    tasks.nightly.delay()
    drain()
