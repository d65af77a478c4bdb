"""What happens to a call that has ended. Start with ``reading``.

- ``reading`` reads a call's state, at this stage or any other.
- ``task_results`` finds calls by their task id, and erases their results.
- ``replacements`` follows a task that has called ``replace()``.
- ``dead_letters`` replays or discards a dead call. ``last_arguments`` gives a Celery call's
  replay the arguments of its last retry.
- ``aged_letters`` discards a dead call when nobody has decided in time.
- ``removal`` deletes a call, or erases its contents.
"""
