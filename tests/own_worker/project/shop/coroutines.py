"""An async view that calls an async task."""

import asyncio
from pathlib import Path

from django.contrib.auth.models import Group
from django.db import OperationalError
from django.http import JsonResponse
from django.urls import path
from mysite.celery import app

from locks import leased
from shop.notes import note


@app.task(sekali={"atomic": True})
@leased("team:{name}")
async def add_team(name):
    await Group.objects.acreate(name=name)
    note("start", name)
    while not await asyncio.to_thread(Path(f"{name}.open").exists):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    return await Group.objects.filter(name__in=["red", "blue"]).acount()


async def team(_request, name):
    try:
        result = await add_team.adelay(name)
    except OperationalError:
        return JsonResponse({}, status=503)
    return JsonResponse({"teams": await result.aget(timeout=120)})


urlpatterns = [path("<name>", team)]
