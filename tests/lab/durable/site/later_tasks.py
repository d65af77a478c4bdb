"""A task that a worker imports only at ``pool_restart``."""

from tests.lab.durable.site.worker import app


@app.task(name="later", shared=False)
def later():
    return "reminded"
