"""What runs in the main process of the project's worker.

Start with ``consuming``, which every message passes before Celery handles it.

1. A message arrives:

   - ``verdicts`` decides whether it goes on to Celery, or is a duplicate.
   - ``missing_rows`` stores its call if that has no row.

2. The pool has it:

   - ``requests`` stores the ending of a child that was killed, timed out or terminated.
   - ``requeueing`` puts back a message whose call could not be claimed.

3. Threads work beside Celery's event loop:

   - ``membership`` lists the worker among the nodes, renews its claims, and lets it dispatch.
   - ``upkeep`` stores what the worker has received, and what the event loop could not wait for.
   - ``tickets`` lets them read which calls the worker holds.

``writes`` is how the main process reaches the database, and says what happens in an outage.
``shared_memory`` prepares the main process for its first fork.
"""
