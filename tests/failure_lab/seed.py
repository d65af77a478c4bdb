"""The seed of the random faults, and whether ``make chaos`` has started this run."""

import os
import random

#: The same faults in each run of the suite; `make chaos` without a seed takes another one.
SEED = int(os.environ.get("CHAOS_SEED", "7") or random.randrange(1_000_000))
#: Only `make chaos` has a machine to itself.
IS_CHAOS = "CHAOS_SECONDS" in os.environ
