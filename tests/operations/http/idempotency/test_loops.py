"""A keyed request that calls a task for each of many rows."""

import pytest
from celery.contrib.django.task import DjangoTask
from rest_framework.response import Response

from operations.admin import search
from operations.models import Operation
from tests.lab.durable.applications import _own_applications, durable_app
from tests.lab.durable.echo_app import declare, take

pytestmark = pytest.mark.slow

__all__ = ["_own_applications", "durable_app"]


@pytest.mark.parametrize("method", ["delay", "delay_on_commit"])
def test_each_call_is_sent_once_and_found_by_the_key(site, either_mode, durable_app, method):
    call = getattr(declare(durable_app, base=DjangoTask), method)
    site.serve(lambda _: Response(len([call(row) for row in range(24)])))
    for _ in range(2):
        assert site.send(key="import-1").json() == 24
    assert [each.payload[0][0] for each in take(durable_app)] == [*range(24)]
    assert search.matching(Operation.objects.all(), q="import-1").count() == 24
