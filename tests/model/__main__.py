"""``python -m tests.model NAME...`` runs stories and seeds, and prints the violations as JSON.

A name such as ``7:150`` stands for a random run of 150 steps with the seed 7.
"""

import json
import sys

import django

django.setup()

from tests.model import roles, stories  # noqa: E402
from tests.model.machine import Machine, Violation  # noqa: E402
from tests.model.world import World  # noqa: E402

world, violations = World(), {}
roles.declare_tasks()
for name in sys.argv[1:]:
    seed, _, steps = name.partition(":")
    machine = Machine(world, int(seed) if steps else 0)
    try:
        if steps:
            machine.wander(int(steps))
        else:
            getattr(stories, name)(machine)
        machine.finish()
    except Violation as violation:
        violations[name] = str(violation)
    machine.close()
if sum(":" in name for name in sys.argv) > 2:
    from operations.store.claiming import next_up
    from operations.store.ending import settlement

    for module, names in ((next_up, "CLAIM CLAIM_NEW"), (settlement, "SETTLE SETTLE_SHORT")):
        for name in names.split():
            if getattr(module, name) not in world.statements:
                violations[name] = "The random runs never sent this statement."
print(json.dumps(violations))
