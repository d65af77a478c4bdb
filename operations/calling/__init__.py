"""How a call is stored and followed, whether it is a task's or an operation's.

- ``submission`` stores one call for each request. Start there.
- ``broker`` wakes workers, and decides when a message is lost.
- ``handles``, ``open_calls`` and ``current_claim`` find calls that exist.
- ``middleware`` carries the caller's context to the worker, and ``schedules`` repeats calls.
"""
