from locks import leased
from tests.contract import feature


@feature("`resource` and `concurrency`")
def test_a_lease_with_the_name_of_the_jobs_resource_says_who_holds_it(jobs):
    @jobs.declare(resource="a")
    @leased("{name}", ttl=600)
    def work(name: str):
        pass

    assert jobs.attempt(jobs.call(work, "b")).state == "done"
    attempt = jobs.attempt(jobs.call(work, "a")).history.get()
    assert attempt.error_type == "LeaseHeld"
    assert "already holds the lease on 'a' as its resource" in attempt.message
