"""How a call is accepted and stored. Start with ``acceptance``.

- ``acceptance`` stores a call with its idempotency key, or merges it into a waiting call.
- ``unique_values`` keeps callers with the same ``unique`` value from blocking each other.
- ``debounced_order`` keeps debounced calls in order while they wait for a lease.
- ``plain_calls`` stores Celery calls that have neither a key nor a rule.
- ``new_rows`` has the columns from which every INSERT is built.
- ``deployments`` says which deployment a Celery call belongs to.
"""
