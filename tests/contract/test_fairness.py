"""What keeps one tenant's backlog from delaying another tenant."""

from operations.definitions import registry
from operations.engine.store.candidates import Candidates
from operations.formats.stored_call import StoredCall
from operations.store.claiming import claims
from tests.contract import feature
from tests.operations.store.steps import pull


def export(tenant: str):
    pass


def backlog(jobs, **options):
    """Make ten calls for a large tenant, and then one for a small tenant."""
    job = jobs.declare(**options)(export)
    return [jobs.call(job, each, using={"scope": each}) for each in ["large"] * 10 + ["small"]]


@feature("Fairness between tenants")
def test_scopes_take_turns_only_for_an_operation(jobs):
    calls = backlog(jobs)
    if jobs.is_task:
        with (
            jobs.app.connection() as connection,
            connection.SimpleQueue("celery", no_ack=True) as queue,
        ):
            delivered = [queue.get_nowait().headers["id"] for _ in calls]
        assert delivered == [StoredCall(call.payload).task_id for call in calls]
    else:
        kind = calls[0].kind
        candidates = Candidates(registry.get(kind))
        assert {pull(kind, candidates).scope for _ in range(2)} == {"large", "small"}


@feature("Fairness between tenants")
def test_with_a_resource_the_small_tenant_passes_the_backlog(jobs):
    calls = backlog(jobs, resource="export:{tenant}", concurrency=2)
    for call in calls[:2]:
        assert claims.claim(call.id, call.kind, claimed_by=f"busy#{call.id}", fifo=False)
    assert [jobs.attempt(call).state for call in calls[2:]] == ["pending"] * 8 + ["done"]
