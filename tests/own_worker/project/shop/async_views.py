"""An async function, class and Ninja endpoint under ``@idempotent``, which add a team."""

import asyncio
import json
from pathlib import Path

from django.contrib.auth.models import Group
from django.http import JsonResponse
from django.urls import path
from django.views import View
from mysite.celery import app
from ninja import NinjaAPI

from operations.api import idempotent
from shop.notes import note

api = NinjaAPI()


@app.task
def welcome(_name): ...


async def add_team(request):
    """Write, wait at the team's gate, and fail if the gate's file says so."""
    name = json.loads(request.body)
    team, _ = await asyncio.gather(Group.objects.acreate(name=f"team {name}"), welcome.adelay(name))
    note("start", name)
    gate = Path(f"{name}.open")
    while not await asyncio.to_thread(gate.exists):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    if await asyncio.to_thread(gate.read_text):
        raise ConnectionError
    return JsonResponse({"id": team.pk})


@idempotent(atomic=True)
class Teams(View):
    async def post(self, request):
        return await add_team(request)


@api.post("ninja")
@idempotent(atomic=True)
async def endpoint(request):
    return await add_team(request)


def noting_cancellations(get_response):
    async def middleware(request):
        try:
            return await get_response(request)
        except asyncio.CancelledError:
            note("cancelled", json.loads(request.body))
            raise

    return middleware


noting_cancellations.sync_capable, noting_cancellations.async_capable = False, True

urlpatterns = [
    path("function", idempotent(atomic=True)(add_team)),
    path("class", Teams.as_view()),
    path("", api.urls),
]
