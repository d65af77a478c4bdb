"""Calls each task of ``endings``, and keeps writing what every observer says to ``seen.json``."""

import json
import threading
import time
from pathlib import Path

import django
from django.test import override_settings
from django.urls import include, path

from tests.differential.service import OPTIONS, app

urlpatterns = []


class Plain:
    """The observers that Celery has by itself."""

    def __init__(self, tasks):
        self.tasks, self.ids = tasks, {}
        self.events = app.events.State()  # which is what Flower shows
        is_listening = threading.Event()
        receiver = app.events.Receiver(app.connection(), handlers={"*": self.events.event})
        receiver.on_consume_ready = lambda *_, **__: is_listening.set()
        threading.Thread(target=receiver.capture, daemon=True).start()
        is_listening.wait()

    def call(self, name):
        self.ids[name] = self.tasks.ROWS[name].delay().id

    def cancel(self, name):
        """Only a running worker hears of a revocation, and it reads no tasks yet."""
        while not app.control.revoke(self.ids[name], reply=True, limit=1):
            pass

    def samples(self):
        return []

    def look(self, name, _samples):
        id = self.ids[name]
        event = getattr(self.events.tasks.get(id), "state", "-")
        return {"result": app.AsyncResult(id).state, "events": event}


class Durable(Plain):
    """Calls and cancels as a REST client, and also asks Sekali's observers."""

    def __init__(self, tasks):
        from django.contrib.auth.models import User
        from rest_framework.test import APIClient

        from operations.api import SubmitView

        super().__init__(tasks)
        override_settings(
            ROOT_URLCONF=__name__,
            ALLOWED_HOSTS=["testserver"],
            MIDDLEWARE=["operations.http.middleware.RequestLogMiddleware"],
        ).enable()
        urlpatterns.append(path("api/", include("operations.api.urls")))
        urlpatterns.extend(
            path(name, SubmitView.as_view(kind=task)) for name, task in tasks.ROWS.items()
        )
        self.client, self.urls = APIClient(), {}
        self.client.force_authenticate(User.objects.create(username="client"))

    def call(self, name):
        self.tasks.RUNS.get(name=name)
        for _ in range(2):
            response = self.client.post(f"/{name}", {}, "json", headers={"Idempotency-Key": name})
        self.ids[name], self.urls[name] = response.json()["task_id"], response["Location"]

    def cancel(self, name):
        response = self.client.post(f"{self.urls[name]}/cancel")
        assert response.status_code == 200, response.content

    def samples(self):
        from operations.operators.diagnostics.exporter.collector import SekaliCollector

        return [sample[:3] for family in SekaliCollector().collect() for sample in family.samples]

    def look(self, name, samples):
        from operations.models import Operation

        kind = f"celery:{name}"
        outcomes = [
            labels["outcome"]
            for metric, labels, count in samples
            if metric == "sekali_attempts_total" and labels["kind"] == kind
            for _ in range(int(count))
        ]
        cached = self.tasks.RUNS.get(name=name)
        is_stale = cached != self.tasks.runs_of(name) or Path(f"{name}.stale").exists()
        return super().look(name, samples) | {
            "stored": Operation.objects.get(kind=kind).state,
            "rest": self.client.get(self.urls[name]).json()["state"],
            "metrics": ",".join(sorted(outcomes)) or "-",
            "cache": "stale" if is_stale else "fresh",
        }


def main():
    django.setup()
    from tests.differential.service import endings

    side = (Durable if OPTIONS["is_durable"] else Plain)(endings)
    for name in endings.ROWS:
        side.call(name)
    before, last = side.samples(), endings.last.delay()
    # A heartbeat shows that the worker is up, and that no event can be missed any more.
    while not (side.events.workers and app.control.ping(limit=1)):
        time.sleep(0.1)
    side.cancel("is_cancelled_in_queue")
    app.control.add_consumer("celery")
    last.get()
    while True:
        samples = side.samples()
        rows = {name: side.look(name, samples) for name in endings.ROWS}
        Path("seen.new").write_text(json.dumps({"rows": rows, "before": before, "after": samples}))
        Path("seen.new").replace("seen.json")
        time.sleep(0.5)


if __name__ == "__main__":
    main()
