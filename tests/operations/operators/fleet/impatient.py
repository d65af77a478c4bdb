"""For a worker's ``--include``: failed claims are given up and reported at once."""

from operations import operation
from operations.celery.calls import own_connection
from operations.observability import claim_failures

own_connection.PATIENCE = claim_failures.LASTING = 0


@operation("lab.ping")
def ping():
    pass
