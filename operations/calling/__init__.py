"""How application code declares an operation, makes a call, and follows that call.

- ``decorator`` is ``@operation``, and ``enqueueing`` its ``enqueue()``. Start there.
- ``submission`` stores one call for each request, and ``broker`` wakes a worker for it.
- ``handles``, ``open_calls`` and ``current_claim`` find calls that exist.
- ``middleware`` carries the caller's context to the worker, and ``schedules`` repeats calls.
"""
