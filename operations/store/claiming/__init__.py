"""How a worker claims a call. Start with ``next_up``.

- ``next_up`` has the rule for what starts next.
- ``admission`` is the part of that rule for resources.
- ``rates`` is the part for rates and for an operator's controls.
- ``rate_turns`` shares a dependency's rate fairly.
- ``held_values`` holds calls after a ``Retry-After``, or behind the breaker of their value.
- ``value_trials`` releases the trial calls of those breakers.
- ``map_calls`` applies a task's controls to its ``map()`` and ``chunks()``.
- ``claims`` claims a call, and checks that the claim still holds.
- ``batches`` claims the items of a batch together.
- ``claim_parts`` has the parts of the statement that claims.
- ``claimed_row`` is what a claim returns.
"""
