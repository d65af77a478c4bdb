from celery_batches import Batches
from mysite import app

from shop.notes import note


@app.task(base=Batches, flush_every=3, flush_interval=600)
def count_clicks(requests):
    note("clicks", sorted(request.kwargs["page"] for request in requests))
