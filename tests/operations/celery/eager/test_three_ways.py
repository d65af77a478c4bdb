"""A task leaves the same rows and cached values eagerly, with ``drain()`` and on a worker."""

import json

import pytest

from tests.lab.durable.applications import SITE

pytestmark = pytest.mark.slow

MODULE = f"{SITE}.three_ways"
#: The negative control, in which an eager call ignores its task's options.
WITHOUT_OPTIONS = """
from operations.celery.caller import hooks
hooks._apply_with_options = lambda original, *_: original()
"""


def run(site, way, prelude="", **env):
    site.run("-c", f"from {MODULE} import main\n{prelude}\nmain({way!r})", **env)
    return json.loads((site.path / f"{way}.json").read_text())


def differing(one, other):
    return {n for n in one if any(one[n][part] != other[n][part] for part in ("rows", "cached"))}


def test_all_ways_agree_unless_the_eager_call_warns(site):
    in_memory = {"SEKALI_CACHE_URL": "memory://", "SEKALI_LOCKS_URL": "memory://"}
    eager, drained = run(site, "eager", **in_memory), run(site, "drain", **in_memory)
    control = run(site, "eager", prelude=WITHOUT_OPTIONS, **in_memory)
    worker = site.start(
        f"-m celery -A {MODULE} worker -l INFO -c 1 --without-mingle", ready="ready."
    )
    real = run(site, "worker")

    # A caught database error loses the writes everywhere, and the call fails.
    swallowed = [way["atomic.swallows"]["rows"] for way in (eager, drained, real)]
    assert swallowed == [["0 TransactionManagementError"]] * 3
    assert "use get_or_create()" in worker.output()
    assert differing(drained, real) == set()
    warned = {name for name in eager if eager[name]["warned"]}
    assert warned == {"unique", "atomic.waits", "plain.waits", "retries_refusal"}
    assert {name: (eager[name], real[name]) for name in differing(eager, real) - warned} == {}
    assert real["atomic.fails"]["cached"] == ["0 KeyError"]
    assert (real["forgets"]["rows"], real["forgets"]["cached"]) == (["0 row"], [])
    assert differing(control, real) > {"atomic.fails", "plain.returns", "steps.retries"}
