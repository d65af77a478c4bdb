"""With ``$BASE_CLASS``, the tasks are those of a ``DurableTask`` with a further queue."""

import os

from celery import Celery

from depot.effects import effect, is_before_upgrade

if os.environ.get("BASE_CLASS"):
    app = Celery("depot", task_cls="operations.celery.DurableTask")
    options = {"queues": ["urgent"]}
else:
    from operations.celery import make_durable

    make_durable(app := Celery("depot"))
    options = {}
app.conf.broker_url = os.environ["REDIS_URL"]


def _ship(task, name, parcel):
    assert not (name == "dead" and is_before_upgrade())
    effect(f"{name} {task.request.delivery_info['routing_key']} {parcel!r}")


@app.task(name="depot.ship", bind=True, sekali=options | {"resource": "parcel:{parcel}"})
def ship(task, name, parcel):
    _ship(task, name, parcel)


@app.task(name="depot." + "long" * 21, bind=True, sekali=options)
def with_long_name(task, name, parcel):
    """Its name is too long to be stored with that of a further queue."""
    _ship(task, name, parcel)
