"""A transaction outlasts the start of an event loop, where Django allows queries beside a loop."""

import asyncio

import pytest
from django.contrib.auth.models import Group
from django.db import connections

from operations import current_claim
from tests.contract import feature
from tests.contract.lost_claims import DEAD

pytestmark = pytest.mark.slow


async def default_connection():
    return connections["default"]


@feature(DEAD)
@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("fails", [False, True])
def test_writes_beside_a_new_loop_share_the_transaction(jobs, monkeypatch, is_step, fails):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")

    async def save():
        Group.objects.create(name="page")

    def work():
        asyncio.run(save())
        assert not fails

    @jobs.declare(atomic=not is_step, for_task={"sekali": {"steps": is_step}})
    def scrape():
        current_claim().step("work", work) if is_step else work()

    jobs.attempt(jobs.call(scrape))
    assert Group.objects.filter(name="page").exists() != fails
    assert asyncio.run(default_connection()) is not connections["default"]
