"""What runs in the process that calls a task, reads its result or revokes it.

Start with ``call_path``, which leads from ``delay()`` to the row and the message. A module belongs
here if it acts on behalf of that caller, who may be a view, a script or another task. That includes
``durable_task``, the deprecated base class, which is a second way into the same path.
"""
